"""A state machine with typed entries, queries and results."""

from __future__ import annotations

from dataclasses import dataclass

from raftify import AbstractLogEntry, AbstractStateMachine, RejectEntry


@dataclass(frozen=True)
class Total:
    value: int


@dataclass(frozen=True)
class Add(AbstractLogEntry[Total]):
    amount: int = 1


@dataclass(frozen=True)
class Reset(AbstractLogEntry[None]):
    pass


@dataclass(frozen=True)
class GetTotal(AbstractLogEntry[Total]):
    pass


Entry = Add | Reset


class TypedCounter(AbstractStateMachine):
    entry_type = Entry
    query_type = GetTotal
    total = 0

    def apply(self, entry: Add | Reset) -> Total | None:
        if isinstance(entry, Reset):
            self.total = 0
            return None
        if entry.amount < 0:
            raise RejectEntry("the amount is negative")
        self.total += entry.amount
        return Total(self.total)

    def query(self, query: GetTotal) -> Total:
        return Total(self.total)

    def snapshot(self) -> bytes:
        return b"%d" % self.total

    def restore(self, data: bytes) -> None:
        self.total = int(data)
