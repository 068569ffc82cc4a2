"""The groups of rows. Each row is a case, and a simpler case as its floor."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Literal

Caller = Literal["leader", "follower", "client", "blocking", "stub", "CLI", "local"]


@dataclass(frozen=True, slots=True)
class Case:
    """One measured operation.

    Attributes:
        machine: a name in the table `MACHINES` of `plain`, `rich` or `orm`.
        caller: the interface. "local" needs no node.
        entry: a name in the table `ENTRIES` of the same module, or the input of a local operation.
    """

    machine: str = "async"
    caller: Caller = "leader"
    call: str = "propose"
    entry: str = "small"
    in_flight: int = 64

    @property
    def title(self) -> str:
        if self.caller == "local":
            return f"{self.call}: {self.entry}"
        if self.caller == "CLI":
            return f"CLI: {self.call}"
        entry = "" if self.entry in ("small", "get") else f", {self.entry}"
        return f"{self.machine}: {self.caller}, {self.call}{entry}, {self.in_flight} in flight"


Row = tuple[Case, Case]

_WRITE = Case()
_QUERY = Case(call="query", entry="get")
_OTHER_CALLERS: tuple[Caller, ...] = ("follower", "client", "blocking", "stub")


def _writes() -> list[Row]:
    floors = [replace(_WRITE, in_flight=count) for count in (1, 64)]
    rows = [(replace(floor, caller=each), floor) for floor in floors for each in _OTHER_CALLERS]
    callers: tuple[Caller, ...] = ("leader", "follower", "client")
    return [
        *rows,
        *((Case(caller=each, call="propose_many", in_flight=1), _WRITE) for each in callers),
        (Case(call="rejected propose", entry="rejected"), _WRITE),
        (Case(call="propose beside waiters"), _WRITE),
    ]


def _reads() -> list[Row]:
    floors = [replace(_QUERY, in_flight=count) for count in (1, 64)]
    rows = [(replace(floor, caller=each), floor) for floor in floors for each in _OTHER_CALLERS]
    for machine in ("async", "def", "sqlite"):
        floor = replace(_QUERY, machine=machine)
        calls = ("read", "stale read", "stale query", "wait_for")
        rows += [(replace(floor, call=call), floor) for call in calls]
    return [*rows, (replace(_QUERY, caller="client", call="wait_for"), _QUERY)]


def _values() -> list[Row]:
    small = Case("bytes", entry="100 raw bytes")
    large = Case("bytes", entry="100 kB of raw bytes", in_flight=8)
    return [
        (_WRITE, small),
        (Case(entry="3 nested objects"), _WRITE),
        (Case(entry="300 nested objects"), _WRITE),
        (Case(entry="100 kB of text", in_flight=8), large),
        (Case(entry="100 kB of bytes", in_flight=8), large),
        (Case(caller="client", entry="100 kB of bytes", in_flight=8), large),
    ]


def _types() -> list[Row]:
    floor = Case("rich")
    entries = ["pydantic", "3 objects of a union", "300 objects of a union", "UTC time"]
    entries += ["zoned time", "self.now", "self.random"]
    rows = [(replace(floor, entry=entry), floor) for entry in entries]
    return [*rows, (replace(floor, call="rejected propose", entry="typed rejection"), floor)]


def _machines() -> list[Row]:
    pairs = [("def", "async"), ("sqlite", "def"), ("sqlalchemy", "sqlite")]
    return [
        (replace(case, machine=machine), replace(case, machine=floor))
        for case in (_WRITE, _QUERY)
        for machine, floor in pairs
    ]


def _local(call: str, floor: str, inputs: list[str]) -> list[Row]:
    return [(Case("", "local", call, each), Case("", "local", floor, each)) for each in inputs]


def _state() -> list[Row]:
    records = ["1000", "50000"]
    return [
        *_local("snapshot", "pickle.dumps", records),
        *_local("restore", "pickle.loads", records),
        *_local("digest", "pickle.dumps", records),
        *_local("digest of a sample", "pickle.dumps", records),
    ]


def _statements() -> list[Row]:
    inputs = ["write a row", "write 1,000 rows", "read 1,000 rows", "date() of 1,000 rows"]
    return _local("SqliteStateMachine", "sqlite3", inputs)


def _commands() -> list[Row]:
    floor = Case(caller="CLI", call="imports")
    commands = ["--version", "status ADDRESS", "member list ADDRESS", "snapshot ADDRESS"]
    return [(replace(floor, call=command), floor) for command in commands]


GROUPS = {
    "writes": _writes(),
    "reads": _reads(),
    "values": _values(),
    "types": _types(),
    "machines": _machines(),
    "state": _state(),
    "statements": _statements(),
    "commands": _commands(),
}
