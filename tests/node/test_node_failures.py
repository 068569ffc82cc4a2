"""Failures of one part of a node: pending calls get an error, and harmless ones do not stop it."""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path

import pytest

from raftify.api.raft import Raft
from raftify.core.types import ConfState, Entry, EntryType, Message, MessageType
from raftify.errors import (
    DeadlineExceeded,
    InvariantViolation,
    NodeStopped,
    OutcomeUnknown,
    Overloaded,
    StateMachineError,
    StorageCorrupted,
)
from raftify.node.loop.conf_changes import ConfChangeApplier
from raftify.node.shared.queue import ReadyLoopQueue
from raftify.settings.peers import Membership, Peers
from tests.support.inspection import inside
from tests.support.local_cluster import LocalCluster, LocalNode, make_config
from tests.support.machines import Tally
from tests.support.ports import free_address

pytestmark = [pytest.mark.real, pytest.mark.usefixtures("no_listening")]


class Gated(Tally):
    """Waits in `apply` until the test sets `gate`."""

    def __init__(self) -> None:
        super().__init__()
        self.started = asyncio.Event()
        self.gate = asyncio.Event()

    async def apply(self, data: bytes) -> bytes:
        result = await super().apply(data)
        self.started.set()
        await self.gate.wait()
        return result


@pytest.mark.slow
async def test_pending_calls_fail_when_the_node_stops(tmp_path: Path) -> None:
    async with LocalCluster(tmp_path, Gated) as cluster:
        node = await cluster.bootstrap()
        writing = asyncio.create_task(node.raft.propose(b"a"))
        assert isinstance(node.machine, Gated)
        await node.machine.started.wait()
        asking = asyncio.create_task(node.raft.admin.make_snapshot())
        await asyncio.sleep(0)
        await cluster.stop(node)
        with pytest.raises(OutcomeUnknown):
            await writing
        with pytest.raises(NodeStopped):
            await asking
        cluster.make_machine = Tally
        again = cluster.restart(node)
        await again.raft.read_index()
        assert again.machine.counts == {"a": 1}


async def test_an_exception_in_snapshot_does_not_stop_the_node(tmp_path: Path) -> None:
    """The log still contains all entries."""

    class NoSnapshot(Tally):
        async def snapshot(self) -> bytes:
            if self.counts:
                raise ValueError("no snapshot")
            return self.encode()

    async with LocalCluster(tmp_path, NoSnapshot, snapshot_entries=5) as cluster:
        node = await cluster.bootstrap()
        for i in range(10):
            await node.raft.propose(f"k{i}".encode())
        with pytest.raises(StateMachineError, match="no snapshot"):
            await node.raft.admin.make_snapshot()
        assert await node.raft.propose(b"more") == b"more:1"


class FakeRawNode:
    """Returns the same configuration after each change."""

    def apply_conf_change(self, change: object) -> ConfState:
        return ConfState(voters=(1,))


@pytest.mark.parametrize(
    "entry",
    [
        Entry(EntryType.NORMAL, 2, 2, b"x", b"\xff\xff"),
        Entry(EntryType.NORMAL, 2, 2, b"x", b""),
        Entry(EntryType.CONF_CHANGE_V2, 2, 2, b"\xff"),
        Entry(EntryType.CONF_CHANGE, 2, 2, b"\xff"),
        Entry(EntryType.CONF_CHANGE_V2, 2, 2, b"\x1a\x02\xff\xff"),
    ],
    ids=["command", "user", "change", "old change", "peers"],
)
def test_an_invalid_committed_entry_is_ignored(entry: Entry) -> None:
    """If a node stopped because of it, it would stop again after every restart."""
    before = Membership.of(Peers({1: "a:1"}), index=1)
    logger = logging.getLogger("test")
    applier = ConfChangeApplier(FakeRawNode(), before, pytest.fail, logger)
    assert applier.apply([entry]) is None
    assert applier.membership is before


async def test_forwarded_requests_of_raft_rs_are_ignored(node: LocalNode) -> None:
    term = inside(node.raft).term
    for kind in (MessageType.PROPOSE, MessageType.READ_INDEX, MessageType.TRANSFER_LEADER):
        entries = [Entry(data=b"x", context=b"\xff")]
        message = Message(kind, to=1, from_=1, term=term, entries=entries)
        await inside(node.raft).part(ReadyLoopQueue).put_messages([message])
    assert await node.raft.propose(b"a") == b"a:1"
    assert node.machine.counts == {"a": 1}


async def assert_fails(node: LocalNode, error: type[Exception]) -> None:
    with pytest.raises(error):
        await node.task


async def test_a_proposal_that_fails_the_core_gets_the_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with LocalCluster(tmp_path) as cluster:
        node = await cluster.bootstrap()

        def fail(entries: list[Entry]) -> tuple[int, int]:
            raise StorageCorrupted("entry 3 cannot be read")

        monkeypatch.setattr(inside(node.raft).raw, "propose_batch", fail)
        with pytest.raises(NodeStopped, match="entry 3 cannot be read"):
            await node.raft.propose(b"a")
        await assert_fails(node, StorageCorrupted)
        cluster.nodes.clear()


async def test_a_read_that_fails_the_core_gets_the_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with LocalCluster(tmp_path) as cluster:
        node = await cluster.bootstrap()

        def fail(context: bytes) -> None:
            raise InvariantViolation("broken by the test")

        monkeypatch.setattr(inside(node.raft).raw, "read_index", fail)
        with pytest.raises(NodeStopped, match="broken by the test"):
            await node.raft.read_index()
        await assert_fails(node, InvariantViolation)
        cluster.nodes.clear()


@pytest.mark.slow
async def test_the_number_of_pending_reads_is_limited(tmp_path: Path) -> None:
    async with LocalCluster(tmp_path, max_pending_requests=10) as cluster:
        node = await cluster.grow_to(2)
        await cluster.stop(cluster.nodes[2])
        waiting = [
            asyncio.create_task(inside(node.raft).api.read_index(timeout=30)) for _ in range(11)
        ]
        with pytest.raises(Overloaded, match="10 reads are pending"):
            await waiting[10]
        for task in waiting:
            task.cancel()
        await asyncio.gather(*waiting, return_exceptions=True)


@pytest.mark.slow
async def test_a_transport_that_fails_to_stop_does_not_block_the_storage(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with LocalCluster(tmp_path) as cluster:
        node = await cluster.bootstrap()
        transport = inside(node.raft).transport
        stop = transport.stop

        async def fail_to_stop(*, grace: float) -> None:
            await stop(grace=grace)
            raise OSError("no")

        monkeypatch.setattr(transport, "stop", fail_to_stop)
        await cluster.stop(node)
        again = cluster.restart(node)
        await again.raft.wait_for_leader()


async def test_inspect_works_after_the_node_has_stopped(tmp_path: Path) -> None:
    async with LocalCluster(tmp_path) as cluster:
        node = await cluster.bootstrap()
        await node.raft.propose(b"a")
        await cluster.stop(node)
        assert node.raft.admin.inspect().applied == 3


async def test_a_failure_in_aenter_stops_the_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    storage = LocalCluster(tmp_path).storage(tmp_path / "log")
    raft = Raft.bootstrap(1, free_address(), storage, Tally(), make_config())

    async def exceed_deadline(*arguments: object, **named: object) -> None:
        raise DeadlineExceeded("too late")

    monkeypatch.setattr(inside(raft).state, "wait_forever_until", exceed_deadline)
    with pytest.raises(DeadlineExceeded):
        async with raft:
            raise AssertionError("the context was entered")
    assert inside(raft).state.has_ended()
