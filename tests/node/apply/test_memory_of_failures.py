"""A failed call of the state machine leaves no data for the garbage collector.

A full collection is rare in a large state, so each repetition of the failure would add that data.
The nodes are real, because the futures of their threads are a part of the reference cycles.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import weakref
from collections.abc import Iterator
from dataclasses import dataclass
from io import BytesIO

import pytest

from raftify import AbstractStateMachine, ApplyFailed, MemStorage, Raft
from raftify.errors import StateMachineError, StorageFull, UnsupportedSnapshot
from raftify.node.apply.runner import StateMachineRunner
from tests.support.inspection import inside
from tests.support.ports import free_address

pytestmark = pytest.mark.real
#: pytest would keep each record of an error, with its traceback.
SILENT = logging.Logger("silent", logging.CRITICAL)  # noqa: LOG001 - it must have no parent


class Data:
    """Stands for a state or a snapshot."""


@dataclass(frozen=True)
class Frozen(Exception):
    """An exception of a program that refuses each assignment, also to `__traceback__`."""

    text: str


class Failing(AbstractStateMachine):
    """The method `failing` raises `error` once, while one of its variables has a `Data`."""

    def __init__(self) -> None:
        self.failing = ""
        self.error: type[Exception] = ValueError
        self.alive = weakref.WeakSet[Data]()

    def run(self, method: str) -> bytes:
        if method == self.failing:
            self.failing = ""
            self.alive.add(data := Data())
            try:
                raise KeyError(id(data))
            except KeyError:
                raise self.error("failed") from None  # its context has a traceback, too
        return b""

    def apply(self, _entry: bytes) -> bytes:
        return self.run("apply")

    def snapshot(self) -> bytes:
        return self.run("snapshot")

    def restore(self, _data: bytes) -> None:
        self.run("restore")


@pytest.fixture(autouse=True)
def _no_collection() -> Iterator[None]:
    gc.disable()
    yield
    gc.enable()


def node(machine: Failing) -> Raft[Failing]:
    return Raft.bootstrap(1, free_address(), MemStorage.create(), machine, logger=SILENT)


@pytest.mark.parametrize("error", [ValueError, Frozen])
async def test_an_undone_entry(error: type[Exception]) -> None:
    async with node(machine := Failing()) as raft:
        machine.failing, machine.error = "apply", error
        with pytest.raises(ApplyFailed):
            await raft.propose(b"bad")
        await raft.propose(b"good")
        assert not machine.alive


@pytest.mark.parametrize("error", [ValueError, Frozen, StorageFull])
async def test_a_failed_snapshot(error: type[Exception]) -> None:
    async with node(machine := Failing()) as raft:
        await raft.propose(b"first")
        machine.failing, machine.error = "snapshot", error
        with pytest.raises((StateMachineError, StorageFull)):
            await raft.admin.make_snapshot()
        await raft.propose(b"second")
        assert not machine.alive


async def test_a_refused_snapshot() -> None:
    async with node(machine := Failing()) as raft:
        await raft.propose(b"first")
        machine.failing, machine.error = "restore", UnsupportedSnapshot
        assert not await inside(raft).part(StateMachineRunner).restore(9, BytesIO())
        await asyncio.sleep(0)  # the callback that has woken this task still has the traceback
        assert not machine.alive
