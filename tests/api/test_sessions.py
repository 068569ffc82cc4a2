"""Sessions and the replicated clocks with a hand-written state machine (decision 28)."""

from __future__ import annotations

import asyncio
import io
import tracemalloc
from pathlib import Path
from typing import Any

import pytest

from raftify import Session, sessions
from raftify.concurrency.threads import Executors, ThreadWorker
from raftify.errors import (
    DeadlineExceeded,
    NoLeader,
    OutcomeUnknown,
    RejectEntry,
    SessionExpired,
    StorageCorrupted,
)
from raftify.node.apply.runner import StateMachineRunner
from raftify.sessions import OPEN_ENTRY, SessionTable, WithHeader, file_header, split_snapshot
from raftify.testing.simulation import SimulatedCluster, SimulatedNode
from raftify.testing.simulation.cluster import virtual_time
from raftify.testing.simulation.instrumentation import WALL_CLOCK_START
from raftify.wire.session_header import REQUEST, SESSION_PREFIX
from tests.support.machines import Tally
from tests.support.simulation import follower, simulated, tally


def table(node: SimulatedNode) -> SessionTable:
    return node.runtime._runner.sessions


def request(session_id: bytes, number: int, lowest: int = 0) -> bytes:
    header = REQUEST.pack(SESSION_PREFIX, int.from_bytes(session_id), number, lowest)
    return WithHeader(header + b"a")


@pytest.mark.parametrize("caller", ["client", "follower"])
@simulated()
async def test_a_lost_response_leads_to_the_first_result(
    cluster: SimulatedCluster, caller: str
) -> None:
    leader, other = await cluster.leader(), await follower(cluster)
    session = cluster.client().session() if caller == "client" else other.raft.session()
    assert await other.call(lambda _: session.propose(b"a")) == b"a:1"
    index = leader.raft.metrics().last_index + 5
    for node in cluster.running():
        node.disk_latency = 0.1
    calls = asyncio.gather(*(other.call(lambda _: session.propose(b"a")) for _ in range(5)))
    await cluster.until(
        lambda: all(n.raft.metrics().last_index == index for n in cluster.running())
    )
    leader.crash()
    assert sorted(await calls) == [b"a:%d" % i for i in range(2, 7)]
    assert other.raft.metrics().last_index > index + 5  # the log has each request twice
    assert await other.call(lambda _: session.propose(b"a")) == b"a:7"
    assert table(await cluster.leader())._slots == sessions._SESSION_SLOTS + 1
    other.crash()  # the client runs in its process


@simulated(1)
async def test_the_repetitions_end_if_the_result_was_dropped(
    cluster: SimulatedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sessions, "MAX_SESSION_BYTES", 0)
    node, client = await cluster.leader(), cluster.client()
    results = list[bytes]()

    async def lose_the_response(entry: bytes, timeout: float | None) -> bytes:
        results.append(await client.propose(WithHeader(entry), timeout=timeout))
        if entry != OPEN_ENTRY:
            raise OutcomeUnknown("lost")
        return results[-1]

    with pytest.raises(OutcomeUnknown, match=r"^the request has run, but"):
        await Session(lose_the_response, 60).propose(b"a" * 200)
    assert (results[1:], tally(node).counts.total()) == ([b"a" * 200 + b":1"], 1)


@simulated(snapshot_keep_entries=0)
async def test_snapshots_contain_the_sessions(cluster: SimulatedCluster) -> None:
    leader, late = await cluster.leader(), await follower(cluster)
    late.crash()
    session = await leader.raft.propose(WithHeader(OPEN_ENTRY))
    await leader.raft.propose_many([request(session, 0), request(session, 1, 1)])
    await leader.raft.admin.purge_log(await leader.raft.admin.make_snapshot())
    await asyncio.sleep(2)  # until then, the queue for the absent node keeps the entries
    late.start()
    await cluster.converge()
    await leader.raft.admin.transfer_leader(late.id)
    assert await late.raft.propose(request(session, 1)) == b"a:2"
    with pytest.raises(OutcomeUnknown, match="no longer stored"):
        await late.raft.propose(request(session, 0))
    assert (tally(late).restored, tally(late).counts.total()) == (1, 2)


@pytest.mark.parametrize("clock", ["right", "stopped", "unset", "going back"])
@simulated()
async def test_the_ids_of_sessions_are_unique_with_any_wall_clock(
    cluster: SimulatedCluster, clock: str
) -> None:
    clocks = {
        "right": lambda: WALL_CLOCK_START + cluster.now,
        "stopped": lambda: WALL_CLOCK_START,
        "unset": lambda: 0.0,
        "going back": lambda: WALL_CLOCK_START - 3600 * cluster.now,
    }
    ids = list[bytes]()
    for _ in range(3):
        leader = await cluster.leader()
        object.__setattr__(leader.runtime.context, "wall_clock", clocks[clock])
        ids += await leader.raft.propose_many([WithHeader(OPEN_ENTRY)] * 10)
        await leader.raft.admin.transfer_leader((await follower(cluster)).id)
    assert len(set(ids)) == 30


@simulated(1, tick_interval=1)
async def test_a_retry_after_the_expiry_is_not_applied(cluster: SimulatedCluster) -> None:
    node = await cluster.leader()
    session = cluster.client(name="caller").session()
    await session.propose(b"a")
    node.disk_latency, index = 0.1, node.raft.metrics().last_index
    call = asyncio.create_task(session.propose(b"a", timeout=2000))
    await cluster.until(lambda: node.raft.metrics().last_index > index)
    cluster.network.isolate("caller")
    vars(node.runtime)["wall_clock_offset"] = 86_400
    await asyncio.sleep(595)
    assert len(table(node)) == 1
    await asyncio.sleep(130)
    assert len(table(node)) == 0
    cluster.heal()
    with pytest.raises(SessionExpired):
        await call
    assert await session.propose(b"a") == b"a:3"


@virtual_time
async def test_an_attempt_that_the_node_ends_before_the_deadline_is_the_last_one() -> None:
    """The request may have blocked the leader, and would block the next one."""
    attempts = []

    async def send(entry: bytes, *, timeout: float) -> bytes:
        if entry.endswith(b"poison"):
            attempts.append(entry)
            await asyncio.sleep(timeout - 0.1)
            raise DeadlineExceeded("late")
        return (1).to_bytes(8)

    with pytest.raises(DeadlineExceeded, match="once or never"):
        await Session(send, 10).propose(b"poison")
    assert len(attempts) == 1


@pytest.mark.slow
@simulated()
async def test_only_a_request_that_was_not_sent_is_rejected(cluster: SimulatedCluster) -> None:
    leader = await cluster.leader()
    session = leader.raft.session()
    await leader.call(lambda _: session.propose(b"a"))
    cluster.network.isolate(leader.name)
    with pytest.raises(DeadlineExceeded, match="once or never"):
        await leader.call(lambda _: session.propose(b"a"))
    with pytest.raises(NoLeader):
        await leader.call(lambda _: session.propose(b"a"))


@simulated(1)
async def test_limits_and_invalid_headers(
    cluster: SimulatedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sessions, "_MAX_SLOTS", 64)
    node = await cluster.leader()
    ids = [await node.raft.propose(WithHeader(OPEN_ENTRY)) for _ in range(9)]
    with pytest.raises(SessionExpired):
        await node.raft.propose(request(ids[0], 0))
    with pytest.raises(RejectEntry):
        await node.raft.propose(WithHeader(SESSION_PREFIX + b"short"))
    forged_time = SESSION_PREFIX + b"\xff" * 16 + sessions.CLOCK_ENTRY[24:]
    await node.raft.propose_many([WithHeader(forged_time)] * 2, return_exceptions=True)
    assert await node.raft.propose(request(ids[-1], 1 << 63, 1 << 63)) == b"a:1"


class Imitator(Tally):
    def snapshot(self) -> Any:
        return file_header(b"no table")

    def restore(self, data: bytes) -> Any:
        self.restored += data == self.snapshot()


@simulated(1, machine=Imitator)
async def test_a_snapshot_can_begin_with_any_bytes(cluster: SimulatedCluster) -> None:
    node = await cluster.leader()
    await node.raft.admin.make_snapshot()
    await node.stop()
    node.start()
    assert tally(await cluster.leader()).restored == 1


@simulated(1, invariants=False)  # the results of stored entries are not known
async def test_a_state_machine_with_applied_index_gets_no_duplicate(
    cluster: SimulatedCluster,
) -> None:
    node = await cluster.leader()
    session = await node.raft.propose(WithHeader(OPEN_ENTRY))
    await node.raft.propose(request(session, 0))
    await node.raft.admin.make_snapshot()
    await node.raft.propose(request(session, 1))
    stored = node.machine.entry_index
    await node.stop()
    cluster.make_machine = type("Stored", (Tally,), {"applied_index": lambda _: stored})
    node.start()
    assert await node.raft.propose(request(session, 0)) == b"a:1"
    with pytest.raises(OutcomeUnknown, match="no longer stored"):
        await node.raft.propose(request(session, 1))
    assert tally(node).counts.total() == 0


def test_the_state_machine_sees_only_its_part_of_a_file() -> None:
    data = file_header(b"table") + bytes(200_000) + b"end"
    found, rest = split_snapshot(io.BytesIO(data))
    assert (found, rest.tell(), rest.seek(-3, io.SEEK_END)) == (b"table", 0, 200_000)
    assert (rest.seek(199_999), rest.read()) == (199_999, b"\x00end")
    with pytest.raises(StorageCorrupted):
        split_snapshot(io.BytesIO(data.replace(b"table", b"cable")))


@pytest.mark.parametrize("header", [b"", file_header(b"")], ids=["plain", "with sessions"])
async def test_a_restore_holds_the_snapshot_in_memory_once(tmp_path: Path, header: bytes) -> None:
    path, size, worker = tmp_path / "snapshot", 16 << 20, ThreadWorker("test")
    path.write_bytes(header + bytes(size))
    runner = StateMachineRunner(Imitator(), Executors(worker, worker, worker))
    tracemalloc.start()
    try:
        with path.open("rb") as file:
            await runner.restore(1, file)
        assert size <= tracemalloc.get_traced_memory()[1] < 1.5 * size
    finally:
        tracemalloc.stop()
        await worker.close()


@simulated(1)
async def test_a_cancelled_registration_does_not_block_other_calls(
    cluster: SimulatedCluster,
) -> None:
    node, session = await cluster.leader(), cluster.client().session()
    node.disk_latency, index = 0.1, node.raft.metrics().last_index
    first, second = (asyncio.create_task(session.propose(data)) for data in (b"a", b"b"))
    await cluster.until(lambda: node.raft.metrics().last_index > index)
    assert first.cancel()
    assert await second == b"b:1"
    assert tally(node).counts.total() == 1
