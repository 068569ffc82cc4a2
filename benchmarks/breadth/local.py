"""The operations that need no node, and the same work with only the underlying library."""

from __future__ import annotations

import io
import pickle
import sqlite3
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from itertools import count
from typing import Any, Final

from benchmarks.breadth import plain
from benchmarks.breadth.rows import Case
from raftify import SqliteStateMachine

Operation = Callable[[], object]
_ROWS: Final = 1000
_numbers = count()


def operation_of(case: Case, directory: str) -> Operation:
    """Prepare the input of `case`, and return its operation."""
    if case.call in ("SqliteStateMachine", "sqlite3"):
        path = f"{directory}/{next(_numbers)}.sqlite"
        in_database = _in_plain_sqlite if case.call == "sqlite3" else _in_state_machine
        transaction = in_database(path)
        transaction(_write_rows)
        return partial(transaction, _STATEMENTS[case.entry])
    return _with_records(int(case.entry))[case.call]


def _with_records(records: int) -> dict[str, Operation]:
    keys = [f"k{number:07}" for number in range(records)]
    store = plain.Store({key: plain.Put(key, key.ljust(100, "v")) for key in keys})
    store.entry_index = 1  # the digest of the first state covers all records
    pickled = pickle.dumps(store.items)
    snapshot = io.BytesIO()
    store.write_snapshot(snapshot)
    return {
        "snapshot": lambda: store.write_snapshot(io.BytesIO()),
        "restore": lambda: plain.Store().read_snapshot(io.BytesIO(snapshot.getvalue())),
        "digest": store.digest,
        "digest of a sample": lambda: store.digest_of_sample(store.choose_sample()),
        "pickle.dumps": lambda: pickle.dumps(store.items),
        "pickle.loads": lambda: pickle.loads(pickled),
    }


Statements = Callable[[Any], object]


def _write_row(db: Any) -> None:
    entry = plain.put(next(_numbers))
    db.execute(plain.UPSERT, (entry.key, entry.value))


def _write_rows(db: Any) -> None:
    value = str(next(_numbers)).ljust(100, "v")
    db.executemany(plain.UPSERT, [(f"row {number}", value) for number in range(_ROWS)])


_STATEMENTS: Final[dict[str, Statements]] = {
    "write a row": _write_row,
    "write 1,000 rows": _write_rows,
    "read 1,000 rows": lambda db: list(db.execute("SELECT key FROM items")),
    "date() of 1,000 rows": lambda db: list(db.execute("SELECT date(rowid + 2460000) FROM items")),
}


class _AnyStatements(SqliteStateMachine):
    schema = plain.SCHEMA

    def apply(self, entry: Statements) -> None:
        entry(self.db)


def _in_state_machine(path: str) -> Callable[[Statements], None]:
    machine = _AnyStatements(path)

    def transaction(statements: Statements) -> None:
        batch: AbstractContextManager[object] = machine.batch()
        with batch:
            machine.entry_index += 1
            machine.apply(statements)

    return transaction


def _in_plain_sqlite(path: str) -> Callable[[Statements], None]:
    db = sqlite3.connect(path, isolation_level=None)
    db.executescript(f"PRAGMA journal_mode = WAL; PRAGMA synchronous = NORMAL; {plain.SCHEMA}")

    def transaction(statements: Statements) -> None:
        db.execute("BEGIN IMMEDIATE")
        statements(db)
        db.execute("COMMIT")

    return transaction
