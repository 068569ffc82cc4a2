"""The entry and the two state machines of the kind `calls`."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum

from raftify import AbstractLogEntry, DataclassStateMachine, RejectEntry, SqliteStateMachine


class Kind(StrEnum):
    GOOD = "good"
    #: `apply` raises RejectEntry.
    REJECTED = "rejected"
    #: `apply` changes the state, and then raises another exception.
    FAILING = "failing"
    #: The leader refuses it.
    TOO_LARGE = "too large"


@dataclass(frozen=True)
class Pay(AbstractLogEntry[int]):
    """Adds a row. The result is the position of that row, from 1 on."""

    caller: str
    number: int
    kind: Kind
    padding: str = field(repr=False)


@dataclass
class Ledger(DataclassStateMachine):
    entry_type = Pay
    paid: list[tuple[str, int]] = field(default_factory=list)

    def apply(self, entry: Pay) -> int:
        if entry.kind is Kind.REJECTED:
            raise RejectEntry("the payment is not allowed")
        self.paid.append((entry.caller, entry.number))
        if entry.kind is Kind.FAILING:
            raise KeyError(entry.number)
        return len(self.paid)

    def rows(self) -> list[tuple[str, int]]:
        return self.paid


class SqliteLedger(SqliteStateMachine):
    entry_type = Pay
    schema = "CREATE TABLE paid (id INTEGER PRIMARY KEY, caller, number)"

    def apply(self, entry: Pay) -> int | None:
        if entry.kind is Kind.REJECTED:
            raise RejectEntry("the payment is not allowed")
        row = entry.caller, entry.number
        cursor = self.db.execute("INSERT INTO paid VALUES (NULL, ?, ?)", row)
        if entry.kind is Kind.FAILING:
            raise KeyError(entry.number)
        return cursor.lastrowid

    def rows(self) -> list[tuple[str, int]]:
        return [*map(tuple, self.db.execute("SELECT caller, number FROM paid ORDER BY id"))]
