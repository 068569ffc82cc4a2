"""Checksums of states. They are equal for equal states, in all processes and Python versions."""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Collection, Iterator
from datetime import date, time
from enum import Enum
from hashlib import blake2b
from itertools import chain, islice, takewhile
from typing import Any, Final

from raftify.model.schema.hints import CONTAINERS, SCALARS, STATE_CONTAINERS, field_names

#: Maximum number of values in a sample. All members pause for it at the same time.
_SAMPLE_VALUES: Final = 20_000
#: A string counts as one further value for each of these numbers of characters.
_VALUE_BYTES: Final = 512
#: Sets inside of more sets have only their size, because they can form a cycle.
_MAX_SET_DEPTH: Final = 3
_END: Final = object()


def digest_of(value: object, fields: dict[type, list[str]] | None = None) -> bytes:
    """Return a checksum of the complete value. Dicts are ordered; sets are not.

    For the classes in `fields`, only the listed fields count. With `fields`, which compares two
    versions of a class, the types of containers count, too.
    """
    return _Hasher(0, fields).digest(value, sys.maxsize)[0]


def sample_digest(state: object, seed: int) -> bytes:
    """Return a checksum of a small state, or of a part of each field that depends on `seed`."""
    names = sorted(field_names(type(state)) or ())
    hasher = _Hasher(int.from_bytes(blake2b(str(seed).encode(), digest_size=16).digest()))
    limit = _SAMPLE_VALUES // max(len(names), 1)
    return b"".join(hasher.digest(getattr(state, name, None), limit)[0] for name in names)


class _Hasher:
    """Visits each container from a position that depends on `offset`, which only samples have."""

    def __init__(self, offset: int, fields: dict[type, list[str]] | None = None) -> None:
        self._offset, self._is_sample = offset, offset != 0
        self._set_depth = 0
        self._fields = dict(fields or {})
        self._typed = () if fields is None else (*CONTAINERS, *STATE_CONTAINERS)

    def digest(self, root: object, limit: int) -> tuple[bytes, int]:
        """Return the checksum of the first `limit` values, and their number."""
        checksum, count = blake2b(digest_size=16), 0
        #: The objects from `root` to the current value by their id, with their remaining items.
        path: dict[int, Iterator[Any]] = {0: iter([root])}
        #: The objects that lead to a cycle, with a number. A complete checksum visits each once,
        #: because there can be very many paths. A sample visits them again: a restored member has
        #: a copy of a module's constant where the other members have the constant itself.
        cyclic: dict[int, int] = {}
        while path and count < limit:
            value = next(path[next(reversed(path))], _END)
            if value is _END:
                path.popitem()
                continue
            if type(value) in SCALARS or isinstance(value, Enum):
                data = _scalar(value, (limit - count) * _VALUE_BYTES)
            elif self._is_sample and id(value) in path:
                data = b"cycle"
            elif id(value) in path or id(value) in cyclic:
                for key in [*takewhile(lambda key: key not in cyclic, reversed(path))]:
                    cyclic[key] = len(cyclic)
                data = b"cycle %d" % cyclic[id(value)]
            elif isinstance(value, set | frozenset):
                # A part of a set would depend on the hash seed, so a large one has only its size.
                each = (limit - count) // max(len(value), 1)
                self._set_depth += 1
                is_visited = each and self._set_depth <= _MAX_SET_DEPTH
                items = sorted(self.digest(item, each) for item in value) if is_visited else []
                self._set_depth -= 1
                data = b"set %d" % len(value) + b"".join(digest for digest, _ in items)
                count += sum(used for _, used in items)
            else:
                data, path[id(value)] = self._items(value, len(path))
            if type(value) in self._typed:
                data += type(value).__name__.encode()
            checksum.update(b"%d:%b" % (len(data), data))
            count += 1 + len(data) // _VALUE_BYTES
        return checksum.digest(), count

    def _items(self, value: object, depth: int) -> tuple[bytes, Iterator[object]]:
        kind = type(value)
        if kind not in self._fields:
            self._fields[kind] = sorted(field_names(kind) or ())
        if isinstance(value, dict):
            return b"dict %d" % len(value), chain.from_iterable(self._rotated(value.items(), depth))
        if isinstance(value, list | tuple | deque) and not self._fields[kind]:
            return b"list %d" % len(value), self._rotated(value, depth)
        return b"object", self._rotated(
            [getattr(value, n, None) for n in self._fields[kind]], depth
        )

    def _rotated(self, items: Collection[Any], depth: int) -> Iterator[Any]:
        start = (self._offset >> (7 * depth % 64)) % max(len(items), 1)
        return chain(islice(items, start, None), islice(items, start))


def _scalar(value: Any, max_bytes: int) -> bytes:
    if isinstance(value, Enum):
        return b"e" + ascii(value.value).encode()
    if type(value) is str:
        return b"s" + value[:max_bytes].encode(errors="surrogatepass")
    if type(value) is int:
        return b"i%x" % value
    if isinstance(value, bytes | bytearray):
        return b"b" + value[:max_bytes]
    return b"r" + (value.isoformat() if isinstance(value, date | time) else repr(value)).encode()
