"""Releases with a migration that harms its process."""

from __future__ import annotations

import ctypes
import re

from raftify import Migration, State, Table, command, each


class Counts(State):
    counts: Table[str, int]

    @command
    def add(self, name: str) -> int:
        self.counts[name] = self.counts.get(name, 0) + 1
        return self.counts[name]


class Crash(Migration, version=2):
    counts: Table[str, int]

    @each("counts")
    def convert(self, name: str, count: int) -> None:
        ctypes.string_at(0)


class HoldGil(Migration, version=2):
    def finish(self) -> None:
        re.fullmatch(r"(a+)+b", "a" * 100)


class Crashing(Counts, version=2, migrations=[Crash]):
    pass


class Hanging(Counts, version=2, migrations=[HoldGil]):
    pass
