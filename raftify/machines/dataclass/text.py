"""StateText: a text of a state of dataclasses that is equal for equal states, in each release.

Example: `Account("ann", cents=0, tags={"b", "a"})` becomes
`Account(owner='ann',tags=set2('a','b'))`. The text omits each field that has its default, and sorts
the fields. So a release that adds such a field keeps the text. Members with different releases of
raftify compare it, so it must not change.

A *sample* is the text with only some items of each large collection, and its length. Each digest
chooses other items. So it finds a widespread difference at once, and a single one after some time.

A long text is replaced by its hash, which is computed once for each object. Otherwise the text
would repeat a shared object for each path to it, and that number can grow exponentially.
"""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Iterable, Mapping
from hashlib import blake2b
from itertools import islice
from typing import Any, Final
from zlib import crc32

from raftify.errors import ConfigError
from raftify.errors.arguments import plain_number
from raftify.machines.dataclass.classes import StateClasses, Unknown, constant_defaults
from raftify.machines.models import FIELDS_SET
from raftify.machines.values import COLLECTIONS, INT_LIMIT, PLAIN

#: A sample has about this many items of a collection. Nested collections share that number.
_SAMPLE_ITEMS: Final = 2_000
_MIN_SAMPLE_ITEMS: Final = 16
_ALL_ITEMS: Final = sys.maxsize
_LONG_TEXT: Final = 1_000
_SETS: Final = frozenset({set, frozenset})
_UNORDERED: Final = _SETS | {dict, Counter}


class StateText:
    """Converts values to texts. With `keeps_order`, a dict keeps its order, and none is hashed."""

    def __init__(self, classes: StateClasses, *, keeps_order: bool = False) -> None:
        self._classes = classes
        self._unordered = _SETS if keeps_order else _UNORDERED
        #: Compares values with their defaults, whose texts are stored in snapshots. None if this
        #: object does that itself: a cycle would keep the values in `_hashes` after a restore.
        self._sorting = StateText(classes) if keeps_order else None
        self._defaults: dict[tuple[type, int], dict[str, str | None]] = {}
        #: Chooses the items of a sample.
        self._phase = 0
        #: By the id of a value and the limit: its hash, and the value, which reserves that id.
        self._hashes: dict[tuple[int, int], tuple[str, object]] = {}

    def defaults(self, kind: type, limit: int = _ALL_ITEMS) -> dict[str, str | None]:
        """Return the fields of a class of the program, each with the text of a constant default.

        A sample takes the same items from a default as from a value that equals it.
        """
        if (kind, limit) not in self._defaults:
            constants = constant_defaults(kind)
            texts: dict[str, str | None] = dict.fromkeys(self._classes.fields[kind])
            for name in texts.keys() & constants.keys():
                try:
                    texts[name] = (self._sorting or self).of(constants[name](), limit)
                except ConfigError as error:
                    place = f"{kind.__name__}.{name}"
                    raise ConfigError(f"a value in the default of {place} {error}") from None
            self._defaults[kind, limit] = texts
        return self._defaults[kind, limit]

    def sample(self, state: object, index: int) -> str:
        """Return the sample for the log index `index`. The first states are compared completely."""
        self._phase = crc32(b"%d" % index)
        return self.of(state, _SAMPLE_ITEMS if index else _ALL_ITEMS)

    def of(self, value: Any, limit: int = _ALL_ITEMS) -> str:
        """Return the text of `value`, with about `limit` items of each collection."""
        if known := self._hashes.get((id(value), limit)):
            return known[0]
        text = self._convert(value, limit)
        if len(text) > _LONG_TEXT and self._sorting is None:
            text = f"#{blake2b(text.encode(), digest_size=16).hexdigest()}"
            self._hashes[id(value), limit] = text, value
        return text

    def _convert(self, value: Any, limit: int) -> str:
        kind, classes = type(value), self._classes
        if kind in PLAIN or (kind is int and abs(value) < INT_LIMIT):
            return ascii(value)
        if kind is Unknown:
            return str(value)
        if kind in COLLECTIONS:
            return self._of_collection(value, limit)
        if kind not in classes.names and (number := plain_number(value)) is not value:
            return self._convert(number, limit)
        parts = classes.parts(value)
        if kind in classes.fields:
            return self.of_record(classes.names[kind], self.defaults(kind, limit), parts, limit)
        return f"{kind.__name__}({','.join(map(self.of, parts))})"

    def of_record(
        self,
        name: str,
        defaults: Mapping[str, str | None],
        parts: Iterable[Any],
        limit: int = _ALL_ITEMS,
    ) -> str:
        """Return the text of an object of the class `name`, whose fields have these values."""
        texts = []
        for (field, default), part in zip(defaults.items(), parts, strict=True):
            if field == FIELDS_SET:
                continue
            text = self.of(part, limit)
            if default != (text if self._sorting is None else self._sorting.of(part)):
                texts.append(f"{field}={text}")
        return f"{name}({','.join(sorted(texts))})"

    def _of_collection(self, value: Any, limit: int) -> str:
        is_unordered = type(value) in self._unordered
        items = value.items() if isinstance(value, dict) else value
        if (step := len(value) // limit + 1) > 1:
            chosen = self._phase % step
            if is_unordered:
                keyed = zip(map(self.of, value), items, strict=True)
                items = [item for key, item in keyed if crc32(key.encode()) % step == chosen]
            else:
                items = islice(items, chosen, None, step)
        if limit != _ALL_ITEMS and value:
            limit = max(limit // len(value), _MIN_SAMPLE_ITEMS)
        texts = [self.of(item, limit) for item in items]
        if is_unordered:
            texts.sort()
        return f"{type(value).__name__}{len(value)}({','.join(texts)})"
