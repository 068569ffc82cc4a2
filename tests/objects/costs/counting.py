"""Count the Python calls for one command, one read and one record.

Most of the time of an operation is spent in Python code, and small additions are hard to see in a
benchmark, because its noise is 20 %. The number of calls has no noise. This program runs a client
and three members in virtual time, and prints the calls of each function as JSON. With `--write`, it
stores them in `calls.json`, which `test_calls_per_operation.py` compares with.

The numbers must be equal for all versions of Python and of the libraries. So they include only:

- The starts of the functions of raftify, including generated ones, but not those of the simulation.
  A comprehension is no function since Python 3.12. A generator or a coroutine counts once, because
  versions differ in how they close it.
- The calls from these functions to the public functions of `LIBRARIES`, which do the expensive work
  on values. The calls inside of a library do not count.
"""

from __future__ import annotations

import asyncio
import dis
import json
import sys
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import cache
from pathlib import Path
from types import CodeType, FrameType
from typing import Any

from pydantic import BaseModel, Field

from raftify import State, Table, command, query
from tests.support.states import Members, SimulatedClient, replicated

STORED = Path(__file__).with_name("calls.json")
LIBRARIES = ("copy", "msgspec", "pydantic", "pydantic_core")
#: Only some versions of Python run these as functions.
_IGNORED = ("<listcomp>", "<dictcomp>", "<setcomp>", "__annotate__")
#: The result for a command or a read is the mean of this many.
_REPETITIONS = 20
#: The result for a record is the difference between a call with this many and one without records.
_RECORDS = 100
#: Seconds after an operation, in which the followers apply it.
_SETTLE_SECONDS = 0.1

#: The calls for one operation, by function.
Calls = dict[str, float]


@dataclass
class Meter:
    serial: str
    site: str
    seen: datetime
    tags: list[str]
    load: float


class MeterModel(BaseModel):
    serial: str = Field(min_length=3)
    site: str
    seen: datetime
    tags: list[str]
    load: float


class Meters(State):
    count: int = 0
    plain: Table[str, Meter]
    models: Table[str, MeterModel]

    @command
    def increment(self) -> int:
        self.count += 1
        return self.count

    @query
    def get(self) -> int:
        return self.count

    @command
    def add_plain(self, meters: list[Meter]) -> None:
        for meter in meters:
            self.plain[meter.serial] = meter

    @command
    def add_models(self, meters: list[MeterModel]) -> None:
        for meter in meters:
            self.models[meter.serial] = meter

    @query
    def scan_plain(self, start: str) -> list[Meter]:
        return [meter for _, meter in self.plain.scan(start)]

    @query
    def scan_models(self, start: str) -> list[MeterModel]:
        return [meter for _, meter in self.models.scan(start)]


def _module_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__", "generated"))


def _is_counted(frame: FrameType) -> bool:
    """Return True for a function of raftify, and for code that it has generated."""
    module = _module_of(frame)
    is_raftify = module.startswith("raftify.") and not module.startswith("raftify.testing.")
    return is_raftify or module == "generated"


@cache
def _start_of(code: CodeType) -> int:
    """Return the position of a new frame. A resumed generator has a later one."""
    return next(step.offset for step in dis.get_instructions(code) if step.opname == "RESUME")


class CallCounter:
    """Counts calls while `observe` is the function of `sys.setprofile`."""

    def __init__(self) -> None:
        self.calls: Counter[str] = Counter()

    def observe(self, frame: FrameType, event: str, function: Any) -> None:
        if event == "call":
            self._python_call(frame)
        elif event == "c_call" and _is_counted(frame):
            # A method has no module, but the class of its object has one.
            module = function.__module__ or type(function.__self__).__module__
            self._library_call(module, function.__name__)

    def _python_call(self, frame: FrameType) -> None:
        code = frame.f_code
        if _is_counted(frame):
            if code.co_name not in _IGNORED and frame.f_lasti == _start_of(code):
                module = _module_of(frame).removeprefix("raftify.")
                # The code that `dataclass` generates has no class in its name.
                name = code.co_qualname.removeprefix("__create_fn__.").replace("<locals>.", "")
                self.calls[f"{module}:{name}"] += 1
        elif frame.f_back is not None and _is_counted(frame.f_back):
            self._library_call(_module_of(frame), code.co_name)

    def _library_call(self, module: str, name: str) -> None:
        library = module.partition(".")[0]
        if library in LIBRARIES and not name.startswith(("_", "<")):
            self.calls[f"{library}:{name}"] += 1


async def _count(operation: Callable[[], Awaitable[object]], times: int = 1) -> Counter[str]:
    """Return the calls of the client and of all members for `times` operations."""
    counter = CallCounter()
    sys.setprofile(counter.observe)
    try:
        for _ in range(times):
            await operation()
        await asyncio.sleep(_SETTLE_SECONDS)
    finally:
        sys.setprofile(None)
    return counter.calls


def _divided(calls: Counter[str], divisor: int) -> Calls:
    """Return the calls for one operation, without rare ones such as those of a heartbeat."""
    means = {name: count / divisor for name, count in sorted(calls.items())}
    return {name: round(mean, 1) for name, mean in means.items() if mean >= 0.5}


async def _count_records(
    client: SimulatedClient[Meters], kind: Callable[..., object], add: Any, scan: Any
) -> tuple[Calls, Calls]:
    """Return the calls to write a record of the class `kind`, and those to scan it."""

    def create(serial: str) -> object:
        seen = datetime(2030, 1, 1, tzinfo=UTC)
        return kind(serial=serial, site="north", seen=seen, tags=["a", "b"], load=0.5)

    records = [create(f"b{number:05}") for number in range(_RECORDS)]
    # The first use of a class can prepare its encoder.
    await _count(lambda: client.call(add, [create("a00000")]))
    await _count(lambda: client.read(scan, "a"))
    empty_command = await _count(lambda: client.call(add, []))
    empty_read = await _count(lambda: client.read(scan, "b"))
    written = await _count(lambda: client.call(add, records))
    scanned = await _count(lambda: client.read(scan, "b"))
    return _divided(written - empty_command, _RECORDS), _divided(scanned - empty_read, _RECORDS)


def count_calls() -> dict[str, Calls]:
    """Return the calls of each operation."""
    found: dict[str, Calls] = {}

    @replicated(Meters, invariants=False)
    async def run(members: Members) -> None:
        client = SimulatedClient(Meters, members.cluster)
        for name, operation in (
            ("a command", lambda: client.call(Meters.increment)),
            ("a read", lambda: client.read(Meters.get)),
        ):
            await _count(operation, times=2)  # the first call opens the connection and the session
            found[name] = _divided(await _count(operation, _REPETITIONS), _REPETITIONS)
        for name, kind, add, scan in (
            ("dataclass", Meter, Meters.add_plain, Meters.scan_plain),
            ("pydantic model", MeterModel, Meters.add_models, Meters.scan_models),
        ):
            written, scanned = await _count_records(client, kind, add, scan)
            found[f"a written {name}"] = written
            found[f"a scanned {name}"] = scanned
        await client.client.close()

    run()
    return found


if __name__ == "__main__":
    counted = count_calls()
    if sys.argv[1:] == ["--write"]:
        STORED.write_text(json.dumps(counted, indent=1) + "\n", encoding="utf-8")
        for title, functions in counted.items():
            print(f"{title}: {sum(functions.values()):,.0f} calls")  # noqa: T201 - a program
    else:
        print(json.dumps(counted))  # noqa: T201 - a program
