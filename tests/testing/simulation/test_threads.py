"""Simulated worker threads, whose writes can take effect between two log reads of the core."""

from __future__ import annotations

import asyncio

import pytest

from raftify.errors import OutcomeUnknown
from raftify.settings.config import Config
from raftify.testing.simulation import SimulatedCluster, simulate
from raftify.testing.simulation.instrumentation import Latency, SimulatedWorker
from tests.support.machines import Tally


@pytest.mark.parametrize("reads", [1, 3])
def test_a_call_takes_effect_before_the_selected_read(reads: int) -> None:
    seen: list[str] = []

    async def scenario(cluster: SimulatedCluster[Tally]) -> None:
        loop = cluster.loop
        latency = Latency(lambda: (0.01, 0.02))
        worker = SimulatedWorker(loop, loop.process("p"), latency, lambda: reads)
        done = worker.run(seen.append, "written")
        begin = loop.now
        worker.before_read()
        assert not seen  # the call has not started yet
        await asyncio.sleep(0.0101)
        for _ in range(reads - 1):
            worker.before_read()
            assert not seen
        worker.before_read()
        assert seen == ["written"]
        worker.before_read()
        await done
        assert seen == ["written"]
        assert loop.now - begin == pytest.approx(0.0305)

    simulate(scenario, machine=Tally)


def test_a_call_takes_effect_after_a_timeout_without_reads() -> None:
    async def scenario(cluster: SimulatedCluster[Tally]) -> None:
        loop = cluster.loop
        latency = Latency(lambda: (0.01, 0.02))
        worker = SimulatedWorker(loop, loop.process("p"), latency, lambda: 5)
        begin = loop.now
        assert await worker.run(lambda: 7) == 7
        assert loop.now - begin == pytest.approx(0.0305)
        with pytest.raises(ValueError, match="invalid literal"):
            await worker.run(int, "x")

    simulate(scenario, machine=Tally)


@pytest.mark.slow
def test_writes_take_effect_during_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    during_steps = 0
    before_read = SimulatedWorker.before_read

    def counted(worker: SimulatedWorker) -> None:
        nonlocal during_steps
        finished = worker._finished
        before_read(worker)
        during_steps += finished is None and worker._finished is not None

    monkeypatch.setattr(SimulatedWorker, "before_read", counted)

    async def scenario(cluster: SimulatedCluster[Tally]) -> None:
        await cluster.start(3)
        leader = await cluster.leader()
        for number in range(600):
            await leader.raft.propose(b"%d" % number)

    simulate(scenario, machine=Tally, config=Config(snapshot_entries=20))
    assert during_steps > 5


@pytest.mark.parametrize("with_pending_call", [False, True])
def test_leftover_tasks_of_a_stopped_node_are_detected(*, with_pending_call: bool) -> None:
    """Only tasks of a pending call may still run when the node stops."""

    async def sleep_in_call(_raft: object) -> None:
        await asyncio.create_task(asyncio.sleep(1_000), name="of the call")

    async def scenario(cluster: SimulatedCluster[Tally]) -> None:
        (node,) = await cluster.start(1)
        assert node.process is not None
        node.process.run(lambda: cluster.loop.create_task(asyncio.sleep(1_000), name="forgotten"))
        if with_pending_call:
            calling = asyncio.create_task(node.call(sleep_in_call))
            await asyncio.sleep(0.1)
        await node.stop()
        if with_pending_call:
            with pytest.raises(OutcomeUnknown):
                await calling

    with pytest.raises(AssertionError, match=r"left tasks running: forgotten\n"):
        simulate(scenario, machine=Tally)


def test_a_pending_call_is_no_leftover_task() -> None:
    """Fault run 12176: a node was stopped while its `join_cluster` call searched the leader."""

    async def sleep_in_call(_raft: object) -> None:
        await asyncio.create_task(asyncio.sleep(1_000), name="of the call")

    async def scenario(cluster: SimulatedCluster[Tally]) -> None:
        (node,) = await cluster.start(1)
        calling = asyncio.create_task(node.call(sleep_in_call))
        await asyncio.sleep(0.1)
        await node.stop()
        with pytest.raises(OutcomeUnknown):
            await calling

    simulate(scenario, machine=Tally)
