"""Releases with a migration that harms its process, or with a default that differs in each one."""

from __future__ import annotations

import ctypes
import os
import re
from dataclasses import dataclass

from raftify_objects import Migration, State, StoredAs, Table, command, each, query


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


@dataclass
class Device:
    serial: str


class Fleet(State):
    devices: Table[int, Device]

    @command
    def add(self) -> None:
        self.devices[1] = Device("a")


@dataclass
class MarkedDevice:
    serial: str
    mark: int = os.getpid()  # like `date.today()`, if each process starts on another day


@StoredAs("Fleet")
class MarkedFleet(State):
    devices: Table[int, MarkedDevice]

    @command
    def mark_and_child(self) -> tuple[int, int]:
        return self.devices[1].mark, os.getpid()

    @query
    def mark(self) -> int:
        return self.devices[1].mark
