"""A class with locks, and with numbers that only a lock protects from lost updates."""

from __future__ import annotations

from raftify_objects import Locks, Table, command, query


class Board(Locks):
    numbers: Table[str, int]

    @command
    def set(self, name: str, number: int) -> None:
        self.numbers[name] = number

    @query
    def get(self, name: str) -> int:
        return self.numbers.get(name, 0)
