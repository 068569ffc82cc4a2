"""The default encoding of a log entry that is a dataclass.

    {"Set":{"key":"a","ttl":0},"$defaults":["ttl"]}

msgspec alone would let two releases read different entries from these bytes. It ignores an unknown
field, and calls `default_factory` for a missing one. So an entry has all its fields, and names
those that have their default. Example: release 2 adds `ttl: int = 0`. Release 1 can read the entry
above, but not with a `ttl` of 5. Release 2 reads an entry of release 1 with a `ttl` of 0.

Invariants:

- An entry is encoded only if its data gives the same values again. Otherwise the type hint `Any`
  would silently turn bytes or a date into a text.
- A reader ignores an unknown field only if `$defaults` names it. It takes a missing field only from
  a constant default. Each other field of its entry has the value that the data has.
- The writer and the leader add the missing fields. So a changed default does not change an entry
  whose writer or leader had that field.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, fields, is_dataclass
from functools import cache, lru_cache
from itertools import starmap
from types import UnionType
from typing import Any, Final, get_args

import msgspec

from raftify.errors import ConfigError
from raftify.wire.entry_schema import Schema, SchemaCheck, schema_of

#: The limit for nested values. Python's own limit depends on the caller, so an entry could pass on
#: the leader, and then fail on another member.
_MAX_DEPTH: Final = 64
#: Shorter JSON cannot exceed that limit.
_SHALLOW_BYTES: Final = 2 * _MAX_DEPTH
_DEFAULTS: Final = "$defaults"
_NO_DEFAULTS: Final = msgspec.Raw(b"[]")
#: The arguments of `bytes.translate` that keep only quotes and brackets, all of one kind.
_TO_BRACKETS: Final = bytes.maketrans(b"{}", b"[]")
_OTHER_BYTES: Final = bytes({*range(256)} - {*b'"[]{}'})

_encode = msgspec.json.Encoder().encode
_decode = msgspec.json.Decoder().decode
_decode_parts = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_decode_names = msgspec.json.Decoder(list[str]).decode


@dataclass(frozen=True, slots=True)
class _Format:
    """The values that each entry of one class needs."""

    #: The JSON before the fields.
    prefix: bytes
    #: Creates an entry from the JSON of its fields.
    decode: Callable[[bytes | msgspec.Raw], Any]
    #: The class, or a class in it, has a field with a constant default.
    has_defaults: bool
    #: No field has `compare=False`.
    compares_all: bool


@cache
def _format_of(kind: type) -> _Format:
    if not is_dataclass(kind):
        raise TypeError("it needs `@dataclass`, or the methods `encode` and `decode`")
    described = (field for record in schema_of(kind) for field in record.fields.values())
    return _Format(
        prefix=b"{%b:" % _encode(kind.__name__),
        decode=msgspec.json.Decoder(kind).decode,
        has_defaults=any(field.default is not msgspec.UNSET for field in described),
        compares_all=all(field.compare for field in fields(kind)),
    )


def encode_entry(entry: object) -> bytes:
    """See `AbstractLogEntry.encode`."""
    kind: type = type(entry)
    try:
        form = _format_of(kind)
        values = _encode(entry)
        if len(values) > _SHALLOW_BYTES:
            _check_depth(values)
        copy = form.decode(values)
        if form.has_defaults:
            data = _with_all_fields(kind, msgspec.Raw(values), [])
        else:
            data = form.prefix + values + b"}"
    except (TypeError, ValueError, NameError, RecursionError, msgspec.DecodeError) as error:
        raise ConfigError(f"cannot encode this {kind.__name__}: {error}") from error
    if not (form.compares_all and copy == entry):
        for field in fields(kind):
            if not is_same(getattr(entry, field.name), getattr(copy, field.name)):
                raise ConfigError(
                    f"`{field.name}` of this {kind.__name__} would have another value after "
                    "`decode`: give it an exact type hint, and do not change it in `__post_init__`"
                )
    return data


class EntryDecoder:
    """Decodes the entries of a class or of a union, and of their subclasses."""

    def __init__(self, base: type | UnionType) -> None:
        self._base = base
        #: The classes that were needed so far, by name.
        self._formats: dict[str, _Format] = {}

    def decode(self, data: bytes) -> Any:
        """Return the entry in `data`. Raises ValueError."""
        try:
            name, values, defaults = _split(data)
            entry = (self._formats.get(name) or self.find(name)).decode(values)
            # Usually this release has written the data, and the comparison needs no Python code.
            if (again := _encode(entry)) != (given := bytes(values)):
                _check_same_values(type(entry), given, again, _decode_names(defaults))
        except (msgspec.DecodeError, RecursionError) as error:
            raise ValueError(f"the data is no valid entry: {error}") from error
        return entry

    def find(self, name: str) -> _Format:
        """Return the format of the class `name`. Raises ValueError unless there is exactly one."""
        found = [kind for kind in _classes_of(self._base) if kind.__name__ == name]
        if not found:
            raise ValueError(f"this release has no entry class with the name {name!r:.60}")
        if len(found) > 1:
            raise ValueError(f"{found[0]} and {found[1]} have the same name: rename one of them")
        self._formats[name] = _format_of(found[0])
        return self._formats[name]


@cache
def decoder_of(base: type | UnionType) -> EntryDecoder:
    return EntryDecoder(base)


class EntryAdmission:
    """The leader's check of proposals for the classes of `base` that exist at its creation.

    Raises:
        ConfigError: a class has an invalid type hint, or two classes have one name.
    """

    def __init__(self, base: type | UnionType) -> None:
        self._decoder = decoder_of(base)
        self.classes = {kind.__name__: kind for kind in _classes_of(base)}
        self._formats: dict[type, _Format] = {}
        schemas = {}
        for name, kind in sorted(self.classes.items()):
            try:
                self._formats[kind] = self._decoder.find(name)
                schemas[name] = schema_of(kind)
            except (TypeError, ValueError, NameError, RecursionError) as error:
                raise ConfigError(f"the entry class {name} is invalid: {error}") from error
        #: The schemas of all classes, as this member sends them to the others.
        self.schemas = _encode(schemas)

    def admit(self, data: bytes, others: Mapping[str, bytes]) -> bytes:
        """Return a proposal with all its fields. Raise ValueError if a member could not read it.

        Args:
            others: the `schemas` that differ from this member's, by the label of their member.
        """
        if len(data) > _SHALLOW_BYTES:
            _check_depth(data)
        try:
            entry = self._decoder.decode(data)
        except ValueError as error:
            raise ValueError(
                f"the leader cannot read it: {error}. If it is new, complete the rollout"
            ) from None
        kind: type = type(entry)
        if (form := self._formats.get(kind)) is None:
            raise ValueError(f"{kind.__name__} was defined after the node: import it earlier")
        if form.has_defaults:
            _, values, defaults = _split(data)
            complete = _with_all_fields(kind, values, _decode_names(defaults))
            # msgspec does not check a default, so an added one can be invalid: `name: str = None`.
            if complete != data and not is_same(entry, self._decoder.decode(complete)):
                raise ValueError(f"JSON cannot hold a default of {kind.__name__}: send each field")
            data = complete
        for label, schemas in others.items():
            try:
                _check_for_member(_decode_schemas(schemas).get(kind.__name__), kind, data)
            except ValueError as error:
                raise ValueError(
                    f"{label} runs a release that cannot read it: {error}. Complete the rollout, "
                    "or remove that member"
                ) from None
        return data


def _check_for_member(schema: Schema | None, kind: type, data: bytes) -> None:
    """Raise ValueError unless a member with `schema` for the class `kind` can read `data`."""
    if schema is None:
        raise ValueError(f"it has no class {kind.__name__}")
    if schema != schema_of(kind):
        name, values, defaults = _split(data)
        SchemaCheck(schema, _decode_names(defaults), checks_scalars=True).run(name, _decode(values))


def _split(data: bytes) -> tuple[str, msgspec.Raw, msgspec.Raw]:
    """Return the name of the class, the JSON of its fields, and the JSON of `$defaults`."""
    parts = _decode_parts(data)
    defaults = parts.pop(_DEFAULTS, _NO_DEFAULTS)
    if len(parts) != 1:
        raise ValueError('expected JSON of the form {"Class": {"field": value}}')
    name, values = parts.popitem()
    return name, values, defaults


def _with_all_fields(kind: type, values: msgspec.Raw, ignorable: list[str]) -> bytes:
    """Return the entry whose fields are `values`, with the missing ones and with `$defaults`.

    A field can also be missing in the JSON of this release: msgspec does not write a value that an
    instance takes from its class.

    Args:
        ignorable: `$defaults` of the writer, which can have another release.
    """
    name = kind.__name__
    given = _decode(values)
    check = SchemaCheck(schema_of(kind), ignorable)
    check.run(name, given)
    parts: dict[str, object] = {name: given if check.has_added else values}
    own = [field for field, has_default in check.has_default.items() if has_default]
    if defaults := [*dict.fromkeys(ignorable + own)]:
        parts[_DEFAULTS] = defaults
    return _encode(parts)


def _check_same_values(kind: type, given: bytes, written: bytes, ignorable: list[str]) -> None:
    """Raise ValueError if the JSON that `kind` has written has other values than the given one."""
    normalized = []
    for values in map(_decode, (given, written)):
        check = SchemaCheck(schema_of(kind), ignorable)
        check.run(kind.__name__, values)
        for holder, name in check.ignored:
            del holder[name]
        normalized.append(values)
    before, after = normalized
    for name, value in before.items():
        if value != after.get(name):
            raise ValueError(
                f"its type or `__post_init__` would change the value of `{kind.__name__}.{name}`"
            )


def _check_depth(data: bytes) -> None:
    """Raise ValueError if JSON is nested too deeply. Only the methods of `bytes` read it."""
    if data.count(b"[") + data.count(b"{") <= _MAX_DEPTH:
        return
    unescaped = data.replace(b"\\\\", b"").replace(b'\\"', b"")
    marks = unescaped.translate(_TO_BRACKETS, _OTHER_BYTES).replace(b'""', b"")
    brackets = b"".join(marks.split(b'"')[::2])  # without those in strings
    for _ in range(_MAX_DEPTH):
        brackets = brackets.replace(b"[]", b"")  # removes the innermost level
    if brackets:
        raise ValueError(f"its values are nested more than {_MAX_DEPTH} times")


def is_same(one: Any, other: Any) -> bool:
    """Like `==`, but a dataclass needs no `__eq__`, and a tuple can become a list, as in JSON."""
    if is_dataclass(one):
        pairs = ((getattr(one, field.name), getattr(other, field.name)) for field in fields(one))
        return type(one) is type(other) and all(starmap(is_same, pairs))
    if isinstance(one, dict) and isinstance(other, dict):
        return one.keys() == other.keys() and all(is_same(one[key], other[key]) for key in one)
    if isinstance(one, list | tuple) and isinstance(other, list | tuple):
        return len(one) == len(other) and all(map(is_same, one, other))
    return bool(one == other)


@lru_cache(16)
def _decode_schemas(schemas: bytes) -> dict[str, Schema]:
    return msgspec.json.decode(schemas, type=dict[str, Schema])


def _classes_of(base: type | UnionType) -> list[type]:
    """Return the dataclasses among a class or the classes of a union, and their subclasses."""
    kinds: list[Any] = [*get_args(base)] or [base]
    for kind in kinds:
        kinds += kind.__subclasses__()
    # `slots=True` creates a class twice. The later one counts.
    found = {(kind.__module__, kind.__qualname__): kind for kind in kinds}
    return list(filter(is_dataclass, found.values()))
