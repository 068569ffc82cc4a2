"""Mistakes with a state machine that would give a wrong state. Each one raises an error."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import BinaryIO
from unittest.mock import AsyncMock

import pytest

from raftify import AbstractStateMachine, LmdbStorage, Raft, StreamingStateMachine
from raftify.errors import ConfigError, StateMachineError
from raftify.state_machine import BinaryWriter
from raftify.testing import MemoryNetwork

pytestmark = [pytest.mark.real, pytest.mark.usefixtures("no_listening")]


class Counter(AbstractStateMachine):
    count = 0

    def apply(self, data: bytes) -> bytes:
        self.count += 1
        return b"%d" % self.count

    def snapshot(self) -> bytes:
        return b"%d" % self.count

    def restore(self, data: bytes) -> Awaitable[None] | None:
        self.count = int(data)
        return None


class Decorated(Counter):
    """Its `restore` is what a plain decorator makes of an `async def`."""

    def restore(self, data: bytes) -> Awaitable[None]:
        return self._restore(data)

    async def _restore(self, data: bytes) -> None:
        self.count = int(data)


class AsyncWriter(StreamingStateMachine):
    def apply(self, data: bytes) -> bytes:
        return b""

    def write_snapshot(self, file: BinaryWriter) -> Callable[[], object]:
        async def write() -> None:
            file.write(b"state")

        return write

    def read_snapshot(self, file: BinaryIO) -> None:
        file.read()


def node(machine: AbstractStateMachine, directory: Path) -> AbstractAsyncContextManager[Raft]:
    network = MemoryNetwork().network("node:1")
    storage = LmdbStorage.create(directory)
    return Raft.bootstrap(1, "node:1", storage, machine, network=network, insecure=True)


async def test_two_nodes_cannot_share_a_state_machine(tmp_path: Path) -> None:
    machine = Counter()
    async with node(machine, tmp_path / "1"):
        with pytest.raises(ConfigError, match="another node"):
            node(machine, tmp_path / "2")


@pytest.mark.slow
async def test_a_used_state_machine_does_not_apply_the_log_again(tmp_path: Path) -> None:
    machine = Counter()
    async with node(machine, tmp_path) as raft:
        await raft.propose(b"")
    async with node(machine, tmp_path) as raft:  # the snapshot of the stop replaces the state
        assert await raft.propose(b"") == b"2"
    for file in (tmp_path / "snapshots").glob("*.stop"):  # as after a failure of the node
        file.unlink()
    async with node(machine, tmp_path) as raft:
        assert await raft.propose(b"") == b"3"


@pytest.mark.parametrize("name", ["write_snapshot", "read_snapshot", "applied_index", "entry_type"])
def test_a_member_of_the_wrong_kind_is_refused_at_once(name: str) -> None:
    machine = AsyncWriter()
    setattr(machine, name, AsyncMock())
    with pytest.raises(ConfigError, match=name):
        Raft.open(machine, address="127.0.0.1:1", cluster="127.0.0.1:1", data_dir="unused")


async def test_a_snapshot_that_is_not_written_fails_the_first_start(tmp_path: Path) -> None:
    with pytest.raises(StateMachineError, match="returned a coroutine"):
        async with node(AsyncWriter(), tmp_path) as raft:
            await raft.ready()


@pytest.mark.slow
async def test_a_restore_that_does_not_run_fails_the_start(tmp_path: Path) -> None:
    async with node(Decorated(), tmp_path) as raft:
        await raft.propose(b"")
        await raft.admin.make_snapshot()
    with pytest.raises(StateMachineError, match="returned a coroutine"):
        async with node(Decorated(), tmp_path) as raft:
            await raft.ready()
