"""A test class for each broken `KeyValueStore`. `test_storage_suite_catches` runs them."""

from __future__ import annotations

from collections.abc import Sequence

from examples.kvstore.log_store import IN_RANGE, Pair, SqliteStore
from raftify.testing import KeyValueStoreSuite


class LosesAWrite(SqliteStore):
    """Ignores the fifth write after each opening."""

    writes = 0

    def write(self, deletions: Sequence[Pair], items: Sequence[Pair]) -> None:
        self.writes += 1
        if self.writes != 5:
            super().write(deletions, items)


class CommitsLater(SqliteStore):
    """Commits only when it is closed."""

    def first(self, low: bytes, high: bytes) -> Pair | None:
        query = f"SELECT key, value {IN_RANGE} ORDER BY key LIMIT 1"
        return next(self.writer.execute(query, (low, high)), None)

    def last(self, low: bytes, high: bytes) -> Pair | None:
        query = f"SELECT key, value {IN_RANGE} ORDER BY key DESC LIMIT 1"
        return next(self.writer.execute(query, (low, high)), None)

    def write(self, deletions: Sequence[Pair], items: Sequence[Pair]) -> None:
        self.writer.executemany(f"DELETE {IN_RANGE}", deletions)
        self.writer.executemany("INSERT OR REPLACE INTO raft VALUES (?, ?)", items)

    def close(self) -> None:
        self.writer.commit()
        super().close()


class DeletesAfterItPuts(SqliteStore):
    def write(self, deletions: Sequence[Pair], items: Sequence[Pair]) -> None:
        super().write([], items)
        super().write(deletions, [])


class NeverDeletes(SqliteStore):
    def write(self, deletions: Sequence[Pair], items: Sequence[Pair]) -> None:
        super().write([], items)


class UsesTheOrderOfInsertion(SqliteStore):
    def first(self, low: bytes, high: bytes) -> Pair | None:
        query = f"SELECT key, value {IN_RANGE} ORDER BY rowid LIMIT 1"
        return next(self.reader.execute(query, (low, high)), None)


class IncludesTheUpperBound(SqliteStore):
    def last(self, low: bytes, high: bytes) -> Pair | None:
        return super().last(low, high + b"\0")


#: Each store, and a test that must fail with it.
CAUGHT_BY = [
    (LosesAWrite, "test_concurrent_readers_never_see_a_partial_write"),
    (CommitsLater, "test_writes_survive_a_kill_between_writes"),
    (DeletesAfterItPuts, "test_store_deletes_before_it_puts"),
    (DeletesAfterItPuts, "test_all_data_is_there_after_reopening"),
    (NeverDeletes, "test_store_deletes_before_it_puts"),
    (UsesTheOrderOfInsertion, "test_store_returns_keys_in_bytewise_order"),
    (IncludesTheUpperBound, "test_store_returns_keys_in_bytewise_order"),
]

for _store, _ in CAUGHT_BY:
    _name = f"Test{_store.__name__}"
    _attributes = {"backend": _store, "__module__": __name__}
    globals()[_name] = type(_name, (KeyValueStoreSuite,), _attributes)
