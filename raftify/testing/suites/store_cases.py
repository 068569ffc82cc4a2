"""Tests of the four methods of a `KeyValueStore`. They name a mistake more clearly than a log."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from itertools import combinations
from pathlib import Path
from typing import ClassVar, Final

import pytest

from raftify.config import Config
from raftify.storage import KeyValueStorage, KeyValueStore, StableStorage
from raftify.testing.suites.log_cases import Cases

#: In bytewise order. A comparison as text, as signed bytes or by length gives another order.
_KEYS: Final = (b"A", b"a", b"a\0", b"a\0\xff", b"a ", b"a\x7f", b"a\x80", b"b", b"\xff")


class StoreCases(Cases):
    """Calls the store directly, and opens the log in it for the other tests."""

    #: A subclass of `KeyValueStore`. Its constructor takes a directory.
    backend: ClassVar[type]

    def open(self, directory: Path) -> StableStorage:
        # With the cache, few reads would reach the store.
        return KeyValueStorage.create(self.backend, directory, Config(entry_cache_bytes=0))

    @pytest.fixture
    def store(self, tmp_path: Path) -> Iterator[KeyValueStore]:
        """An empty store."""
        with closing(self.backend(tmp_path)) as store:
            yield store

    def test_store_returns_keys_in_bytewise_order(self, store: KeyValueStore) -> None:
        store.write([], [(key, key) for key in (*_KEYS[1::2], *_KEYS[::2])])
        for low, high in combinations(_KEYS, 2):
            inside = [(key, key) for key in _KEYS if low <= key < high]
            assert store.first(low, high) == inside[0]
            assert store.last(low, high) == inside[-1]
        assert store.first(b"c", b"d") is None
        assert store.last(b"c", b"d") is None

    def test_store_deletes_before_it_puts(self, store: KeyValueStore) -> None:
        store.write([], [(b"a", b"old"), (b"b", b"old"), (b"c", b"old"), (b"d", b"old")])
        store.write([(b"a", b"c")], [(b"b", b"new"), (b"d", b"new")])
        assert store.first(b"a", b"e") == (b"b", b"new")
        assert store.first(b"c", b"e") == (b"c", b"old")
        assert store.last(b"a", b"e") == (b"d", b"new")
