"""The default encoding of entries, of their results and of their rejections.

An entry that is a dataclass or a pydantic model becomes JSON:

    {"Set":{"key":"a","ttl":0},"$defaults":["ttl"]}

msgspec alone would let two releases read different entries from these bytes. It ignores an unknown
field, and calls `default_factory` for a missing one. So an entry has all its fields, and names
those that have their default. Example: release 2 adds `ttl: int = 0`. Release 1 can read the entry
above, but not with a `ttl` of 5. Release 2 reads an entry of release 1 with a `ttl` of 0.

Invariants:

- An entry is encoded only if its data gives values with the same meaning (`schema.py`).
- A reader ignores an unknown field only if `$defaults` names it. It takes a missing field only from
  a constant default. Each other field of its entry has the value that the data has, in any
  spelling.
- The writer and the leader add the missing fields. So a changed default does not change an entry
  whose writer or leader had that field.
- In the log, a `Decimal` is a text. The leader converts a number, and a reader refuses one, because
  a release with `float` in that place would read another value.
- The writer and the leader limit the number of values, because their check blocks the event loop.
  Plain numbers and texts in a list do not count, because they need no Python code. A member that
  applies an entry has no limit: its release can add further fields.
- An outline (`fields.py`) and `flat_defaults` only save time. A `SchemaCheck` finds the same
  fields and defaults, except that it also takes `0.0` or `false` for a default of `0`.
- Only data that msgspec has refused is read with number texts (`schema.py`). So these texts do not
  change the meaning of any other data.
- Only writers and the leader check the bounds of a model, because an old log can violate them.
- If a class has a twin (`twins.py`), all checks see the twin. Only their result is unpacked.

A result has only the JSON of its value (`json_result_codec`). A subclass of RejectEntry travels as
its `_Details`, and arrives at the caller as itself.
"""

from __future__ import annotations

import math
import re
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field, fields, is_dataclass, replace
from functools import cache, lru_cache
from inspect import ismemberdescriptor
from types import MemberDescriptorType, NoneType, UnionType
from typing import Any, Final, Union, get_args, get_origin, get_type_hints

import msgspec

from raftify.errors import ConfigError, RejectEntry
from raftify.errors.text import short_line
from raftify.state_machine.encoding.fields import (
    DEFAULTS,
    Outline,
    TextDecoder,
    encode_with_zones,
    has_zone,
    may_have_zone,
    outline_of,
)
from raftify.state_machine.encoding.schema import (
    FIELDS_SET,
    TIME_TYPES,
    Schema,
    SchemaCheck,
    Shape,
    can_merge_values,
    check_extra_attributes,
    explain_change,
    explain_unwritable,
    has_hooks,
    has_slow_items,
    is_scalar,
    may_have_number_text,
    meaning_of,
    quick_comparison,
    schema_of,
    schema_of_result,
    shapes_in,
    to_plain_values,
    too_many_values,
)
from raftify.state_machine.encoding.twins import Packed, is_record, twin_of

#: The limit for nested values. Python's own limit depends on the caller, so an entry could pass on
#: the leader, and then fail on another member.
_MAX_DEPTH: Final = 64
#: The limit for the fields, lists and records of one entry, and for the slow items of its lists.
_MAX_VALUES: Final = 30_000
#: Shorter JSON cannot exceed these limits.
_SHALLOW_BYTES: Final = 2 * _MAX_DEPTH
#: JSON holds each shorter `str` and `int` exactly. Python refuses to read a longer `int`.
_EXACT_BYTES: Final = 4_000
#: The end of a `Decimal` that is not a number. Long Base64 usually has these letters, too.
_NAN: Final = re.compile(rb'NaN\d*"')
_NO_DEFAULTS: Final = msgspec.Raw(b"[]")
#: The arguments of `bytes.translate` that keep only quotes, colons and brackets, all of one kind.
_TO_BRACKETS: Final = bytes.maketrans(b"{}", b"[]")
_OTHER_BYTES: Final = bytes({*range(256)} - {*b'":[]{}'})

_encode = msgspec.json.Encoder().encode
_decode_parts = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_decode_names = msgspec.json.Decoder(list[str]).decode

#: The details of a rejection must fit into the trailing metadata of gRPC, beside the message.
_MAX_DETAILS_BYTES: Final = 2_500
#: Longer `args`, or those with other types or with control characters, are replaced by the message.
_MAX_ARGS_BYTES: Final = 1_000
_ARG_TYPES: Final = (str, int, bool, type(None))


@dataclass(frozen=True, slots=True)
class _Format:
    """The values that each entry of one class needs."""

    #: The class, or its twin.
    kind: type
    #: The JSON before the fields.
    prefix: bytes
    #: Creates an entry from the JSON of its fields.
    decode: Callable[[bytes | msgspec.Raw], Any]
    #: Decodes the whole data with one call. The result has the attribute `entry`.
    decode_whole: Callable[[bytes], Any]
    #: The class, or a class in it, has a field with a constant default.
    has_defaults: bool
    #: Each such field with the JSON of its default or with None, and with a comma and the JSON of
    #: its name. None if `ending` cannot find them.
    flat_defaults: list[tuple[str, bytes | None, bytes]] | None
    #: A default can be a float that is not finite. Then an entry can have one that its data lacks.
    has_text_default: bool
    #: Those of them that an entry stores in its `__dict__`, and not in a slot.
    class_defaults: frozenset[str]
    #: It can contain a `float` or a `Decimal`, for which a program can pass an `int`.
    has_fractions: bool
    has_decimals: bool
    has_sets: bool
    #: No field can have a list or a record, so a valid entry is within the limits.
    has_only_scalars: bool
    #: See `has_hooks` in `schema.py`.
    has_hooks: bool
    #: If JSON fits the outline, `decode` refuses it or keeps its meaning, in any spelling.
    keeps_meaning: bool
    outline: Outline | None
    #: See `quick_comparison`.
    is_same: Callable[[Any, Any], bool]
    #: The attributes that can contain a time.
    time_fields: tuple[str, ...]
    decode_with_zones: Callable[[bytes | msgspec.Raw], Any]
    #: It also reads number texts.
    decode_with_numbers: Callable[[bytes], Any]
    #: It contains a pydantic model, or is one.
    has_models: bool
    #: It can contain an array whose items count for `_MAX_VALUES`.
    has_slow_items: bool
    #: Converts an entry to its twin, if it has one.
    pack: Callable[[Any], Packed] | None = None

    def check_items(self, values: bytes | msgspec.Raw, ignorable: list[str]) -> None:
        """Raise ValueError if the arrays in `values` have too many slow items."""
        if self.has_slow_items and bytes(values).count(b",") >= _MAX_VALUES:
            _check_fields(self.kind, values, ignorable, _MAX_VALUES)

    def ending(self, entry: object) -> bytes:
        """Return the JSON after the fields. It needs `flat_defaults`, and saves a pass."""
        assert self.flat_defaults is not None
        names = b""
        for name, default, quoted in self.flat_defaults:
            value = getattr(entry, name)
            if default is None:  # the JSON of the value would be `null` for NaN, too
                names += quoted if value is None else b""
            elif not (type(value) is list and value) and _encode(value) == default:
                names += quoted
        return b',"$defaults":[' + names[1:] + b"]}" if names else b"}"

    def decode_complete(self, data: bytes) -> Any:
        """Return the entry if `encode_entry` would write `data` for it, or else None.

        It needs `flat_defaults`.
        """
        try:
            whole = self.decode_whole(data)
        except (msgspec.DecodeError, RecursionError):
            return None
        entry = whole.entry
        # msgspec leaves a missing field to the class, and then omits it again.
        if self.class_defaults and not vars(entry).keys() >= self.class_defaults:
            return None
        if _encode(whole) != data or (self.has_decimals and _NAN.search(data)):
            return None
        return entry if data.endswith(self.ending(entry)) else None

    def complete(self, data: bytes) -> tuple[bytes, Any] | None:
        """Return a proposal with all its fields, and its entry. Raises ValueError.

        Return None if the outline is not sufficient for `data`.
        """
        if (outline := self.outline) is None:
            return None
        is_flat = self.flat_defaults is not None
        try:
            whole = outline.decode_whole(data)
            fields = whole.fields
            ignorable = whole.defaults
            values = _encode(fields)
            if not (is_flat or data.startswith(values, len(self.prefix))) and _check_size(values):
                self.check_items(values, ignorable)  # the added fields count, too
            entry, again = self.read(values, ignorable, fits=True)
        except (msgspec.DecodeError, RecursionError, _NumberForDecimal):
            return None
        is_usual = again == values
        if not is_usual and (ignorable or not is_flat):
            fields = outline.decode(again)
        if not is_usual and self.has_fractions and not ignorable:  # as in `_convert`
            values = again if is_flat else _encode(fields)  # `omit_defaults` leaves gaps in `again`
            if self.has_hooks or self.has_sets:  # the other members could get another object
                entry = self.read(values, [], fits=True)[0]
        if is_flat and not ignorable:
            return self.prefix + values + self.ending(entry), entry
        defaults = outline.fields_with_default(fields)
        if defaults != ignorable:
            defaults = [*dict.fromkeys(ignorable + defaults)]
        return self.join(values, defaults), entry

    def with_all_fields(self, values: bytes) -> bytes:
        """Like `_with_all_fields`, for JSON that this release has written."""
        if self.outline is not None:
            try:
                fields = self.outline.decode(values)
            except msgspec.DecodeError:
                pass  # the `SchemaCheck` names the cause
            else:
                return self.join(_encode(fields), self.outline.fields_with_default(fields))
        return _with_all_fields(self.kind, msgspec.Raw(values), [])

    def join(self, values: bytes, defaults: list[str]) -> bytes:
        """Return the entry with the fields `values`, and with `defaults` as its `$defaults`."""
        if not defaults:
            return b"%b%b}" % (self.prefix, values)
        return b'%b%b,"$defaults":%b}' % (self.prefix, values, _encode(defaults))

    def read(self, values: bytes, ignorable: list[str], *, fits: bool) -> tuple[Any, bytes]:
        """Return the entry with the fields `values`, and the JSON that this release writes for it.

        Raise ValueError unless both have the same meaning. `fits` is True if `values` fits the
        outline.
        """
        is_zoned = self.time_fields and may_have_zone(values)
        has_texts = self.has_text_default
        try:
            entry = self.decode_with_zones(values) if is_zoned else self.decode(values)
        except msgspec.ValidationError:
            entry, has_texts = self.decode_refused(values, ignorable), True
        again = encode_with_zones(entry, has_texts) if is_zoned or has_texts else _encode(entry)
        if again != values and not (fits and self.keeps_meaning):
            _check_same_values(self, entry, values, again, ignorable)
        may_have_nan = self.has_decimals and _NAN.search(again)
        if may_have_nan and (cause := explain_unwritable(entry, self.kind.__name__)):
            raise ValueError(cause)  # as in `encode_entry`
        return entry, again

    def decode_refused(self, values: bytes, ignorable: list[str]) -> Any:
        """Return the entry if msgspec has refused only number texts. Otherwise raise ValueError.

        The schema comes first, because its error has the wrong value, which that of msgspec lacks.
        """
        check = SchemaCheck(schema_of(self.kind), ignorable, checks_scalars=True)
        check.run(self.kind.__name__, values)
        try:
            return self.decode_with_numbers(values)
        except msgspec.ValidationError as error:
            raise ValueError(str(error)) from error


class _NumberForDecimal(ValueError):
    """The data is valid, except that it has a number for a `Decimal`. `entry` is its value."""

    def __init__(self, path: str, entry: object) -> None:
        super().__init__(f"`{path}` is a Decimal, but was written as another type of number")
        self.entry = entry


@cache
def _format_of(kind: type) -> _Format:
    if not (is_record(kind) or issubclass(kind, Packed)):
        raise TypeError(
            "it needs `@dataclass`, the base class `pydantic.BaseModel`, or the methods `encode` "
            "and `decode`"
        )
    if twin := twin_of(kind, kind.__name__, checks_bounds=True):
        return replace(_format_of(twin.hint), pack=twin.pack)
    schema = schema_of(kind)
    shapes = {name: shapes_in(schema, [field.shape]) for name, field in schema[0].fields.items()}
    described = _encode(schema)
    defaults = [
        (name, None if field.default is None else _encode(field.default), b"," + _encode(name))
        for record in schema
        for name, field in record.fields.items()
        if field.default is not msgspec.UNSET
    ]
    # The JSON of a set or a dict can have any order.
    has_items = any(data and data[:1] in b"[{" and data[1:-1] for _, data, _ in defaults)
    is_nested = bool(defaults) and (has_items or b'"records"' in described)
    has_text_default = b'"float"' in described and may_have_number_text(described)
    has_decimals = b'"decimal"' in described
    is_hooked = has_hooks(kind)
    whole = msgspec.defstruct(
        "Whole",
        [("entry", kind), ("defaults", list[str] | msgspec.UnsetType, msgspec.UNSET)],
        rename={"entry": kind.__name__, "defaults": DEFAULTS},
    )
    return _Format(
        kind=kind,
        prefix=b"{%b:" % _encode(kind.__name__),
        decode=msgspec.json.Decoder(kind).decode,
        decode_whole=msgspec.json.Decoder(whole).decode,
        has_defaults=bool(defaults),
        flat_defaults=None if is_nested or has_text_default else defaults,
        has_text_default=has_text_default,
        class_defaults=frozenset(
            name for name, *_ in defaults if not ismemberdescriptor(getattr(kind, name, None))
        ),
        has_fractions=has_decimals or b'"float"' in described,
        has_decimals=has_decimals,
        has_sets=b'"is_set"' in described,
        has_only_scalars=all(is_scalar(field.shape) for field in schema[0].fields.values()),
        has_hooks=is_hooked,
        keeps_meaning=not (is_hooked or has_decimals or can_merge_values(schema)),
        outline=outline_of(kind),
        is_same=quick_comparison(kind, kind.__name__),
        time_fields=tuple(
            name for name in shapes if any(TIME_TYPES & {*each.scalars} for each in shapes[name])
        ),
        decode_with_zones=TextDecoder(kind, schema, Shape(records=[0]), numbers=False).decode,
        decode_with_numbers=TextDecoder(kind, schema, Shape(records=[0]), numbers=True).decode,
        has_models=any(FIELDS_SET in record.fields for record in schema),
        has_slow_items=any(has_slow_items(each) for found in shapes.values() for each in found),
    )


def encode_entry(entry: object) -> bytes:
    """See `AbstractLogEntry.encode`."""
    return encode_and_copy(entry)[0]


def encode_and_copy(given: object, has_texts: bool = False) -> tuple[bytes, Any]:  # noqa: FBT001, FBT002 - a keyword is slower
    """Return the data of an entry, and a new object that `decode` would create from it, or None.

    With such a copy, `EntryAdmission.admit` would return the data unchanged for its own classes.

    Args:
        has_texts: this is the second attempt, with plain numbers and number texts.
    """
    kind: type = type(given)
    try:
        form = _format_of(kind)
        entry = given if form.pack is None else form.pack(given)
        is_zoned = has_texts or (form.time_fields and has_zone(entry, form.time_fields))
        decode = form.decode_with_zones if is_zoned else form.decode
        try:
            values = encode_with_zones(entry, has_texts) if is_zoned else _encode(entry)
            if not form.has_only_scalars and len(values) > _SHALLOW_BYTES and _check_size(values):
                form.check_items(values, [])
            copy = decode(values)
        except (TypeError, UnicodeError) as error:
            raise ValueError(explain_unwritable(entry, kind.__name__) or error) from error
        except msgspec.ValidationError as error:
            if cause := explain_unwritable(entry, kind.__name__):
                raise ValueError(cause) from error
            copy = form.decode_refused(values, [])
        if has_texts or not form.is_same(entry, copy):  # NumPy's `==` rounds a large integer
            _check_copy(entry, copy, kind.__name__)
        again = encode_with_zones(copy, has_texts) if is_zoned else _encode(copy)
        is_exact = again == values and not (form.has_decimals and _NAN.search(values))
        if form.has_fractions:
            values = again  # it has the declared types, such as a Decimal for `0`
        if not form.has_defaults:
            data = form.prefix + values + b"}"
        elif again == values and form.flat_defaults is not None:
            data = form.prefix + values + form.ending(copy)
        else:
            data = form.with_all_fields(values)
            is_exact = is_exact and data.startswith(values, len(form.prefix))
        if form.pack is not None:
            copy = copy.__unpack__()
        if form.has_hooks or hasattr(copy, "__post_init__"):
            check_extra_attributes(copy, lambda: _unpacked(decode(values)))
    except (TypeError, ValueError, NameError, RecursionError) as error:
        if not has_texts:
            return encode_and_copy(given, has_texts=True)
        raise ConfigError(f"cannot encode this {kind.__name__}: {error}") from error
    return data, copy if is_exact else None


def _check_copy(value: object, copy: object, name: str) -> None:
    """Raise ValueError if `copy`, which was decoded from `value`, has another meaning."""
    if meaning_of(value) != meaning_of(copy):
        raise ValueError(explain_unwritable(value, name) or explain_change(value, copy, name))


def json_result_codec(hint: Any) -> tuple[Callable[[Any], bytes], Callable[[bytes], Any]]:
    """Return the functions that encode and decode a result of the type `hint`.

    Raises:
        TypeError, NameError: JSON cannot hold this type.
    """
    if twin := twin_of(hint, "result"):
        write, read = json_result_codec(twin.hint)
        return lambda value: write(twin.pack(value)), lambda data: twin.unpack(read(data))
    decode_strictly = msgspec.json.Decoder(hint).decode
    decode_with_numbers = TextDecoder(hint, *schema_of_result(hint), numbers=True).decode
    is_same = quick_comparison(hint, "result")
    alternatives = get_args(hint) if get_origin(hint) in (Union, UnionType) else [hint]
    exact = [each for each in (str, int, bool, NoneType) if each in alternatives]

    def encode(value: object, has_texts: bool = False) -> bytes:  # noqa: FBT001, FBT002
        try:
            data = _encode(to_plain_values(value) if has_texts else value)
            if type(value) in exact and len(data) < _EXACT_BYTES:
                return data
            copy = decode(data) if has_texts else decode_strictly(data)
            if has_texts or not is_same(value, copy):
                _check_copy(value, copy, "result")
        except (TypeError, ValueError) as error:
            if not has_texts:  # as in `encode_and_copy`
                return encode(value, has_texts=True)
            raise ValueError(explain_unwritable(value, "result") or error) from error
        return data

    def decode(data: bytes) -> Any:
        try:
            return decode_strictly(data)
        except msgspec.ValidationError:
            return decode_with_numbers(data)

    return encode, decode


class EntryDecoder:
    """Decodes the entries of a class or of a union, and of their subclasses."""

    def __init__(self, base: type | UnionType) -> None:
        self._base = base
        #: The classes that were needed so far, by name.
        self._formats: dict[str, _Format] = {}
        #: The same, by the data before the first colon.
        self._by_prefix: dict[bytes, _Format] = {}
        #: One of them has a twin.
        self.has_twins = False

    def decode_usual(self, data: bytes) -> Any:
        """Return the entry or its twin if that needs no `SchemaCheck`, or else None.

        Usually, this release would write the same bytes. `decode_packed` would return an equal
        value.
        """
        if type(data) is bytes and (form := self._by_prefix.get(data[: data.find(b":")])):
            try:
                whole = form.decode_whole(data)
                if _encode(whole) == data and not (form.has_decimals and _NAN.search(data)):
                    return whole.entry
                if form.keeps_meaning and form.outline and form.outline.decode_whole(data):
                    return whole.entry
            except (msgspec.DecodeError, RecursionError):
                pass  # `decode` names the cause
        return None

    def decode(self, data: bytes) -> Any:
        """Return the entry in `data`. Raises ValueError."""
        if (entry := self.decode_usual(data)) is None:
            entry = self._decode_unusual(data)
        return _unpacked(entry) if self.has_twins else entry

    def decode_packed(self, data: bytes) -> Any:
        """Like `decode`, but return the twin of an entry that has one."""
        entry = self.decode_usual(data)
        return self._decode_unusual(data) if entry is None else entry

    def _decode_unusual(self, data: bytes) -> Any:
        try:
            name, values, defaults = _split(data)
            form = self._formats.get(name) or self.find(name)
            ignorable = _decode_names(defaults)
            if form.has_models:  # a model needs to know which fields were missing
                check = _check_fields(form.kind, values, ignorable, math.inf)
                values = msgspec.Raw(_encode(check.values)) if check.has_added else values
            return form.read(bytes(values), ignorable, fits=False)[0]
        except (msgspec.DecodeError, RecursionError) as error:
            raise ValueError(f"the data is no valid entry: {error}") from error

    def decode_query(self, data: bytes) -> Any:
        """Like `decode`, for data that no leader has checked."""
        if len(data) > _SHALLOW_BYTES and _check_size(data):
            self.check_items(data)
        try:
            return _within_bounds(self.decode_packed(data))
        except _NumberForDecimal as error:
            return _within_bounds(error.entry)

    def check_items(self, data: bytes) -> None:
        """See `_Format.check_items`."""
        form = self._by_prefix.get(data[: data.find(b":")])
        if form is None or form.has_slow_items:
            with suppress(msgspec.DecodeError):  # `decode` names the cause
                name, values, defaults = _split(data)
                form = self._formats.get(name) or self.find(name)
                form.check_items(values, _decode_names(defaults))

    def find(self, name: str) -> _Format:
        """Return the format of the class `name`. Raises ValueError unless there is exactly one."""
        found = [kind for kind in _classes_of(self._base) if kind.__name__ == name]
        if not found:
            raise ValueError(f"this release has no entry class with the name {name!r:.60}")
        if len(found) > 1:
            raise ValueError(f"{found[0]} and {found[1]} have the same name: rename one of them")
        form = _format_of(found[0])
        self.has_twins |= form.pack is not None  # before another thread can use the format
        self._formats[name] = form
        self._by_prefix[form.prefix[:-1]] = form
        return form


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
        self._formats: dict[str, _Format] = {}
        for name in sorted(self.classes):
            try:
                self._formats[name] = self._decoder.find(name)
            except (TypeError, ValueError, NameError, RecursionError) as error:
                raise ConfigError(f"the entry class {name} is invalid: {error}") from error
        formats = self._formats.values()
        #: The same formats, by the data before the first colon.
        self._by_prefix = {form.prefix[:-1]: form for form in formats}
        #: The schemas of all classes, as this member sends them to the others.
        self.schemas = _encode({form.kind.__name__: schema_of(form.kind) for form in formats})

    def admit(self, data: bytes, cluster_schemas: bytes = b"") -> tuple[bytes, Any]:
        """Return a proposal with all its fields, and its entry.

        Raise ValueError if a release could not read it.

        Args:
            cluster_schemas: the `schemas` of the cluster's release, if it has any.
        """
        form = self._by_prefix.get(data[: data.find(b":")]) if type(data) is bytes else None
        entry = form.decode_complete(data) if form and form.has_only_scalars else None
        if entry is None:
            data, entry = self._admit_within_limits(form, data)
        kind: type = type(entry)
        if kind.__name__ not in self.classes:
            raise ValueError(f"{kind.__name__} was defined after the node: import it earlier")
        if cluster_schemas not in (b"", self.schemas):
            try:
                _check_for_release(_decode_schemas(cluster_schemas).get(kind.__name__), kind, data)
            except ValueError as error:
                raise ValueError(f"the cluster's release cannot read it: {error}") from None
        return data, _within_bounds(entry) if self._decoder.has_twins else entry

    def _admit_within_limits(self, form: _Format | None, data: bytes) -> tuple[bytes, Any]:
        if len(data) > _SHALLOW_BYTES and _check_size(data):
            self._decoder.check_items(data)
        # Nested defaults could enlarge an entry a lot, so they count before `decode` creates them.
        is_flat = form and form.flat_defaults is not None and not form.has_only_scalars
        if form and is_flat and (entry := form.decode_complete(data)) is not None:
            return data, entry
        try:
            return (form and form.complete(data)) or self._convert(data)
        except ValueError as error:
            raise ValueError(f"the leader cannot read it: {error}") from None

    def _convert(self, data: bytes) -> tuple[bytes, Any]:
        """Like `admit`, for any data, such as that with an unknown field."""
        name, values, defaults = _split(data)
        form = self._formats.get(name)
        if form is not None and form.has_defaults:
            # The missing fields count for the limit before `decode` creates them.
            data = _with_all_fields(form.kind, values, _decode_names(defaults))
        try:
            entry = self._decoder.decode_packed(data)
        except _NumberForDecimal as error:
            data = encode_entry(error.entry)
            return data, self._decoder.decode_packed(data)
        # JavaScript writes 5 for a float. Each member would check that spelling again, slowly.
        has_floats = form is not None and form.has_fractions
        if has_floats and defaults is _NO_DEFAULTS and _encode(entry) != bytes(values):
            data, copy = encode_and_copy(entry)
            entry = self._decoder.decode_packed(data) if copy is None else copy
        return data, entry


def _unpacked(entry: Any) -> Any:
    return entry.__unpack__() if isinstance(entry, Packed) else entry


def _within_bounds(entry: Any) -> Any:
    """Like `_unpacked`, for a new proposal or a query. Raise ValueError for a violated bound."""
    if not isinstance(entry, Packed):
        return entry
    value = entry.__unpack__()
    if entry.__check_bounds__ is not None:
        entry.__check_bounds__(value)
    return value


def _check_for_release(schema: Schema | None, kind: type, data: bytes) -> None:
    """Raise ValueError unless a release with `schema` for the class `kind` can read `data`."""
    if schema is None:
        raise ValueError(f"it has no class {kind.__name__}")
    if schema != schema_of(kind):
        name, values, defaults = _split(data)
        check = SchemaCheck(schema, _decode_names(defaults), checks_scalars=True)
        check.run(name, values)
        if check.number_for_decimal:
            raise _NumberForDecimal(check.number_for_decimal, None)


def _split(data: bytes) -> tuple[str, msgspec.Raw, msgspec.Raw]:
    """Return the name of the class, the JSON of its fields, and the JSON of `$defaults`."""
    parts = _decode_parts(data)
    defaults = parts.pop(DEFAULTS, _NO_DEFAULTS)
    if len(parts) != 1:
        raise ValueError('expected JSON of the form {"Class": {"field": value}}')
    name, values = parts.popitem()
    return name, values, defaults


def _check_fields(
    kind: type, values: bytes | msgspec.Raw, ignorable: list[str], max_values: float
) -> SchemaCheck:
    """Return a finished check of the names and the number of the fields in `values`."""
    check = SchemaCheck(schema_of(kind), ignorable, max_values=max_values, reads_long_lists=False)
    check.run(kind.__name__, values)
    return check


def _with_all_fields(kind: type, values: msgspec.Raw, ignorable: list[str]) -> bytes:
    """Return the entry whose fields are `values`, with the missing ones and with `$defaults`.

    A field can also be missing in the JSON of this release: msgspec does not write a value that an
    instance takes from its class.

    Args:
        ignorable: `$defaults` of the writer, which can have another release.
    """
    check = _check_fields(kind, values, ignorable, _MAX_VALUES)
    parts: dict[str, object] = {kind.__name__: check.values if check.has_added else values}
    own = check.fields_with_default()
    if defaults := [*dict.fromkeys(ignorable + own)]:
        parts[DEFAULTS] = defaults
    return _encode(parts)


def _check_same_values(
    form: _Format, entry: object, given: bytes, written: bytes, ignorable: list[str]
) -> None:
    """Raise ValueError if `written`, the JSON of `entry`, has other values than the given one."""
    kind = form.kind
    before, after = (
        SchemaCheck(schema_of(kind), ignorable, ignores_plain_lists=not form.has_hooks)
        for _ in range(2)
    )
    if before.run(kind.__name__, given) == after.run(kind.__name__, written):
        # `__post_init__` can store an `int` in such a field. Then this release writes a number.
        if before.number_for_decimal and not after.number_for_decimal:
            raise _NumberForDecimal(before.number_for_decimal, entry)
        return
    # The order of a column can differ, because a set has none.
    kept = {(path, value) for path, _, column in after.columns for value in column}
    changes = (
        f"`{path}`, which is {value!r:.60}"
        for path, _, column in before.columns
        for value in column
        if (path, value) not in kept
    )
    raise ValueError(f"`__post_init__` would change {next(changes, 'a value')}")


def _check_size(data: bytes) -> bool:
    """Raise ValueError for too many fields, lists and records, or for too deep ones.

    Only the methods of `bytes` read `data`. Return True if it also needs `check_items`.
    """
    is_long = len(data) > _MAX_VALUES
    if not is_long and data.count(b"[") + data.count(b"{") <= _MAX_DEPTH:
        return False
    if data.find(b"\\") >= 0:
        data = data.replace(b"\\\\", b"").replace(b'\\"', b"")
    marks = data.translate(_TO_BRACKETS, _OTHER_BYTES).replace(b'""', b"")
    marks = b"".join(marks.split(b'"')[::2])  # removes the marks in strings
    # A field whose value is a list or a record counts once.
    if len(marks) - marks.count(b"]") - marks.count(b":[") > _MAX_VALUES:
        raise too_many_values(_MAX_VALUES)
    brackets = marks.replace(b":", b"")
    for _ in range(_MAX_DEPTH):
        brackets = brackets.replace(b"[]", b"")  # removes the innermost level
    if brackets:
        raise ValueError(f"its values are nested more than {_MAX_DEPTH} times")
    return is_long


@lru_cache(16)
def _decode_schemas(schemas: bytes) -> dict[str, Schema]:
    return msgspec.json.decode(schemas, type=dict[str, Schema])


@lru_cache(16)
def numbered_members(schemas: bytes) -> frozenset[tuple[str, str, int]]:
    """Return all `Shape.numbers` in the schemas of a release."""
    found = _decode_schemas(schemas).values()
    shapes = (shape for each in found for shape in shapes_in(each, [Shape(records=[0])]))
    return frozenset(member for shape in shapes for member in shape.numbers)


def _classes_of(base: type | UnionType) -> list[type]:
    """Return the dataclasses and models among a class or a union, and among their subclasses."""
    return list(filter(is_record, _with_subclasses([*get_args(base)] or [base])))


def _with_subclasses(kinds: list[Any]) -> list[Any]:
    for kind in kinds:
        kinds += kind.__subclasses__()
    # `slots=True` creates a class twice. The later one counts.
    return [*{_full_name(kind): kind for kind in kinds}.values()]


# -- rejections --------------------------------------------------------------------------------


@dataclass
class _Details:
    """The class and the attributes of a RejectEntry.

    Inside raftify, a rejection is always a plain RejectEntry, or a QueryFailed. It carries its
    *details* as bytes, which a member passes on unread. Only the call of the program turns them
    into an object. So a relay needs no class, and no code of raftify handles an exception of the
    program.

    Example: `raise SoldOut("no tea", left=2)`, with `class SoldOut(ShopError)`, has these details:

        {"classes": ["shop.SoldOut", "SoldOut", "shop.ShopError", "ShopError"],
         "args": ["no tea"], "attributes": {"left": 2}}

    The caller takes the first name that fits exactly one of its classes. The short name finds a
    class that has moved, or that is in `__main__`. The member omits it if it has two classes with
    that name.

    Invariants:

    - Only a subclass of RejectEntry that the caller has already imported can arrive. Its `__init__`
      and its properties do not run. The caller's type hints decide how an attribute is decoded.
    - An attribute arrives with its meaning. Otherwise the caller gets a base class, with a note.
    """

    classes: list[str] = field(default_factory=list)
    args: list[str | int | bool | None] = field(default_factory=list)
    attributes: dict[str, msgspec.Raw] = field(default_factory=dict)
    #: The reason why the class could not be sent.
    problem: str = ""


def encode_details(error: RejectEntry) -> bytes:
    """Return the details of an error that `apply` or `query` has raised."""
    kind: type = type(error)
    message = short_line(str(error))
    try:
        names = [*vars(error), *_field_names(kind), *_used_slots(error)]
        attributes = {name: _encode_attribute(error, name) for name in names if _is_attribute(name)}
        details = _Details(_names_of(kind), _args_of(error) or [message], attributes)
        if len(data := msgspec.json.encode(details)) <= _MAX_DETAILS_BYTES:
            return data
        problem = f"it has {len(data)} bytes as JSON, and the limit is {_MAX_DETAILS_BYTES}"
    except Exception as cause:  # noqa: BLE001 - the entry is rejected, whatever its hints raise
        problem = str(cause)
    problem = short_line(f"the member could not send its {kind.__name__}: {problem}", 400)
    return msgspec.json.encode(_Details(args=[message], problem=problem))


def decode_details(data: bytes, message: str) -> RejectEntry:
    """Return the error that `data` describes. If that fails, return RejectEntry with `message`."""
    try:
        details = msgspec.json.decode(data, type=_Details)
    except (ValueError, RecursionError):
        return RejectEntry(message)
    problem = details.problem
    classes = _classes_by_name()
    error = RejectEntry(message or ", ".join(map(str, details.args)))
    for name in details.classes:
        if len(classes[name]) == 1:
            try:
                error = _create(classes[name][0], details)
                break
            except Exception as cause:  # noqa: BLE001 - `__post_init__` of an attribute can raise
                problem = f"the member's {name} does not fit the class in this program: {cause}"
    if problem:
        vars(error)["__notes__"] = [short_line(problem)]  # a frozen class refuses `add_note`
    return error


def _encode_attribute(error: RejectEntry, name: str) -> msgspec.Raw:
    kind: type = type(error)
    try:
        return msgspec.Raw(_codec(kind, name)[0](getattr(error, name)))
    except (TypeError, ValueError) as cause:
        raise ValueError(f"declare the type of `{name}` in the class ({cause})") from cause


def _args_of(error: RejectEntry) -> list[Any]:
    """Return the `args` of `error`, which its own `__str__` can use, or [] if they do not fit."""
    is_plain = all(type(each) in _ARG_TYPES and str(each).isprintable() for each in error.args)
    return [*error.args] if is_plain and len(ascii(error.args)) <= _MAX_ARGS_BYTES else []


def _create(kind: Any, details: _Details) -> RejectEntry:
    if missing := {*_field_names(kind)} - details.attributes.keys():
        raise ValueError(f"it lacks `{min(missing)}`")
    # A base such as OSError has its own layout in memory, which only its `__new__` can create.
    built_in = kind
    while built_in.__module__ != "builtins":
        built_in = built_in.__base__
    error: RejectEntry = built_in.__new__(kind)
    object.__setattr__(error, "args", details.args)
    for name in filter(_is_attribute, details.attributes):
        value = _codec(kind, name)[1](bytes(details.attributes[name]))
        if isinstance(slot := getattr(kind, name, None), MemberDescriptorType):
            slot.__set__(error, value)
        else:
            vars(error)[name] = value
    return error


def _is_attribute(name: str) -> bool:
    """Return False for the names that belong to Python or to raftify."""
    return not name.startswith("__") and not hasattr(RejectEntry, name)


def _field_names(kind: type) -> list[str]:
    return [each.name for each in fields(kind)] if is_dataclass(kind) else []


def _used_slots(error: RejectEntry) -> list[str]:
    """Return the attributes that `vars` lacks, such as `errno` of an OSError."""
    members = (each for base in type(error).__mro__ for each in vars(base).values())
    slots = [each for each in members if isinstance(each, MemberDescriptorType)]
    return [each.__name__ for each in slots if _is_used(each, error)]


def _is_used(slot: MemberDescriptorType, error: RejectEntry) -> bool:
    if slot.__objclass__.__module__ != "builtins":
        return hasattr(error, slot.__name__)
    # An empty slot of a built-in class has None. Python stores any object of the program in `obj`.
    return slot is not AttributeError.obj and getattr(error, slot.__name__) is not None


@cache
def _hints_of(kind: type[Any]) -> dict[str, Any]:
    """An attribute without a hint in the class has that of the parameter with its name."""
    hints = {} if is_dataclass(kind) else get_type_hints(kind.__init__)
    if issubclass(kind, UnicodeDecodeError):
        hints["object"] = bytes
    return hints | get_type_hints(kind)


@lru_cache(maxsize=1024)  # with a limit, because the names come from another process
def _codec(kind: type, name: str) -> tuple[Callable[[Any], bytes], Callable[[bytes], Any]]:
    return json_result_codec(_hints_of(kind).get(name, Any))


def _full_name(kind: type) -> str:
    return f"{kind.__module__}.{kind.__qualname__}"


def _names_of(kind: type) -> list[str]:
    """Return the names of `kind` and of its bases below RejectEntry that are not ambiguous."""
    classes = _classes_by_name()
    bases = (each for each in kind.__mro__ if RejectEntry in each.__mro__[1:])
    names = (name for each in bases for name in (_full_name(each), each.__name__))
    return [name for name in names if len(classes[name]) == 1]


def _classes_by_name() -> defaultdict[str, list[type[RejectEntry]]]:
    """Return the imported subclasses of RejectEntry, by their full and their short names."""
    classes = defaultdict(list)
    for kind in _with_subclasses(RejectEntry.__subclasses__()):
        classes[_full_name(kind)].append(kind)
        classes[kind.__name__].append(kind)
    return classes
