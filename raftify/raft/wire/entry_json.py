"""The default encoding of a log entry that is a dataclass: `{"Class": {"field": value}}`.

Invariant: data is valid only if encoding its entry gives the same JSON value. Otherwise two members
could read different entries: msgspec ignores an unknown field, and calls `default_factory` for a
missing one. A field is omitted if its value and its default are None, so a release can add it.
"""

from __future__ import annotations

from dataclasses import fields, is_dataclass
from functools import cache
from math import isfinite
from typing import Any, TypeVar

import msgspec

from raftify.errors import ConfigError

T = TypeVar("T")

_split = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


def encode_entry(entry: object) -> bytes:
    """See `AbstractLogEntry.encode`."""
    name = type(entry).__name__
    if not is_dataclass(entry):
        raise ConfigError(f"{name} needs `@dataclass`, or the methods `encode` and `decode`")
    try:
        return msgspec.json.encode({name: _plain(entry)})
    except (TypeError, UnicodeError) as error:
        raise ConfigError(f"JSON cannot store this {name}: {error}") from error


def decode_entry(base: type[T], data: bytes) -> T:
    """Return the entry in `data`, whose class is `base` or a subclass. Raises ValueError."""
    try:
        parts = _split(data)
        if len(parts) != 1:
            raise ValueError('expected JSON of the form {"Class": {"field": value}}')
        name, values = parts.popitem()
        entry: T = _decoder(base, name).decode(values)  # type: ignore[arg-type]  # it is hashable
    except msgspec.DecodeError as error:
        raise ValueError(f"the data is no {base.__name__}: {error}") from error
    again = encode_entry(entry)
    if again != data and msgspec.json.decode(again) != msgspec.json.decode(data):
        raise ValueError(f"the data has other fields or values than {name} would write")
    return entry


def _plain(value: Any) -> object:
    """Replace dataclasses by dicts. msgspec can omit a field that has its value from the class."""
    if isinstance(value, str | int):
        return value
    if is_dataclass(value):
        return {
            field.name: _plain(item)
            for field in fields(value)
            if (item := getattr(value, field.name)) is not None or field.default is not None
        }
    if isinstance(value, dict):
        return {key: _plain(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [*map(_plain, value)]
    if isinstance(value, set | frozenset):  # its order differs between processes
        return sorted(map(_plain, value), key=msgspec.json.encode)
    if isinstance(value, float) and not isfinite(value):
        raise TypeError(f"{value} would become null")
    return value


@cache
def _decoder(base: type, name: str) -> msgspec.json.Decoder[Any]:
    """Return the decoder for the class `name`, which is `base` or one of its subclasses."""
    kinds = [base]
    for kind in kinds:
        kinds += kind.__subclasses__()
    # `slots=True` creates a class twice. The later one counts.
    found = {kind.__module__: kind for kind in kinds if kind.__name__ == name}
    if len(found) != 1:
        raise ValueError(f"{base.__name__} has {len(found)} classes with the name {name!r:.60}")
    return msgspec.json.Decoder(found.popitem()[1])
