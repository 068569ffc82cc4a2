"""The default encoding of a log entry that is a dataclass: `{"Class": {"field": value}}`.

Invariants:

- An entry is encoded only if its data gives the same values again. Otherwise the type hint `Any`
  would silently turn bytes or a date into a text.
- Data is valid only if encoding its entry gives the same JSON value. Otherwise two members could
  read different entries: msgspec ignores an unknown field, and calls `default_factory` for a
  missing one. A field is omitted if its value and its default are None, so a release can add it.
"""

from __future__ import annotations

from dataclasses import fields, is_dataclass
from functools import cache
from itertools import starmap
from typing import Any, Final, TypeVar

import msgspec

from raftify.errors import ConfigError

T = TypeVar("T")

#: The limit for nested values. Python's own limit depends on the caller, so an entry could pass on
#: the leader, and then fail in `apply`.
_MAX_DEPTH: Final = 64

_split = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


def encode_entry(entry: object) -> bytes:
    """See `AbstractLogEntry.encode`."""
    kind: type = type(entry)
    if not is_dataclass(entry):
        raise ConfigError(
            f"{kind.__name__} needs `@dataclass`, or the methods `encode` and `decode`"
        )
    try:
        values = msgspec.json.encode(_plain(entry))
        copy = _decoder_of(kind).decode(values)
    except (TypeError, ValueError, msgspec.DecodeError) as error:
        raise ConfigError(f"cannot encode this {kind.__name__}: {error}") from error
    for field in fields(entry):
        if not _is_same(getattr(entry, field.name), getattr(copy, field.name)):
            raise ConfigError(
                f"`{field.name}` of this {kind.__name__} would have another value after `decode`: "
                "give it an exact type hint, and do not change it in `__post_init__`"
            )
    return msgspec.json.encode({kind.__name__: msgspec.Raw(values)})


def decode_entry(base: type[T], data: bytes) -> T:
    """Return the entry in `data`, whose class is `base` or a subclass. Raises ValueError."""
    name = base.__name__
    try:
        parts = _split(data)
        if len(parts) != 1:
            raise ValueError('expected JSON of the form {"Class": {"field": value}}')
        name, values = parts.popitem()
        entry: T = _find_decoder(base, name).decode(values)  # type: ignore[arg-type]  # hashable
    except msgspec.DecodeError as error:
        raise ValueError(f"the data is no {name}: {error}") from error
    again = msgspec.json.encode(_plain(entry))
    if again != bytes(values):
        given, written = msgspec.json.decode(values), msgspec.json.decode(again)
        for key in given | written:
            if key not in given or key not in written or given[key] != written[key]:
                raise ValueError(
                    f"the data has other fields or values than {name} would write: see {key!r:.60}"
                )
    return entry


def _plain(value: Any, depth: int = 0) -> object:
    """Replace dataclasses by dicts. msgspec can omit a field that has its value from the class."""
    if isinstance(value, str | int):
        return value
    if depth > _MAX_DEPTH:
        raise ValueError(f"its values are nested more than {_MAX_DEPTH} times")
    if is_dataclass(value):
        return {
            field.name: _plain(item, depth + 1)
            for field in fields(value)
            if (item := getattr(value, field.name)) is not None or field.default is not None
        }
    if isinstance(value, dict):
        return {key: _plain(item, depth + 1) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_plain(item, depth + 1) for item in value]
    if isinstance(value, set | frozenset):  # its order differs between processes
        return sorted((_plain(item, depth + 1) for item in value), key=msgspec.json.encode)
    return value


def _is_same(one: Any, other: Any) -> bool:
    """Like `==`, but a dataclass needs no `__eq__`, and a tuple can become a list, as in JSON."""
    if is_dataclass(one):
        pairs = ((getattr(one, field.name), getattr(other, field.name)) for field in fields(one))
        return type(one) is type(other) and all(starmap(_is_same, pairs))
    if isinstance(one, dict) and isinstance(other, dict):
        return one.keys() == other.keys() and all(_is_same(one[key], other[key]) for key in one)
    if isinstance(one, list | tuple) and isinstance(other, list | tuple):
        return len(one) == len(other) and all(map(_is_same, one, other))
    return bool(one == other)


@cache
def _decoder_of(kind: type) -> msgspec.json.Decoder[Any]:
    return msgspec.json.Decoder(kind)


@cache
def _find_decoder(base: type, name: str) -> msgspec.json.Decoder[Any]:
    """Return the decoder for the dataclass `name`, which is `base` or one of its subclasses."""
    kinds = [base]
    for kind in kinds:
        kinds += kind.__subclasses__()
    # `slots=True` creates a class twice. The later one counts.
    found = {
        f"{kind.__module__}.{kind.__qualname__}": kind
        for kind in kinds
        if kind.__name__ == name and is_dataclass(kind)
    }
    if not found:
        raise ValueError(f"no imported dataclass of {base.__name__} has the name {name!r:.60}")
    if len(found) > 1:
        raise ValueError(f"{' and '.join(found)} have the same name: rename one of them")
    return _decoder_of(found.popitem()[1])
