"""Callbacks for leadership changes, and proposals that are bound to a term."""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path

import pytest

from raftify.errors import ConfigError, NotLeader
from tests.support.local_cluster import LocalCluster, LocalNode

pytestmark = [pytest.mark.slow, pytest.mark.real]


class Recorder:
    """Records the calls of the callbacks of a node."""

    def __init__(self, node: LocalNode) -> None:
        self.node = node
        self.events: list[tuple[str, int]] = []
        self.changed = asyncio.Event()

    def record(self, event: str, term: int) -> None:
        self.events.append((event, term))
        self.changed.set()

    async def start(self, term: int) -> None:
        self.record("start", term)
        try:
            await asyncio.Event().wait()
        finally:
            self.record("cancelled", term)

    def stop(self, term: int) -> None:
        self.record("stop", term)

    async def wait_for(self, event: tuple[str, int]) -> None:
        async with asyncio.timeout(20):
            while event not in self.events:
                self.changed.clear()
                await self.changed.wait()


async def test_the_callbacks_follow_leadership(tmp_path: Path) -> None:
    async with LocalCluster(tmp_path) as cluster:
        leader, other = await cluster.leader_and_follower()
        first, second = Recorder(leader), Recorder(other)
        tasks = [r.node.raft.on_leader_change(r.start, r.stop) for r in (first, second)]
        term = leader.raft.metrics().term
        await first.wait_for(("start", term))
        await leader.raft.admin.transfer_leader(other.id)
        await first.wait_for(("stop", term))
        assert first.events == [("start", term), ("cancelled", term), ("stop", term)]
        later = other.raft.metrics().term
        await second.wait_for(("start", later))
        assert second.events == [("start", later)]
        await tasks[1].close()
        assert second.events[1:] == [("cancelled", later), ("stop", later)]
        await tasks[1].close()
        await tasks[0].close()
        assert len(first.events) == 3


async def test_the_callback_is_stopped_with_the_node(node: LocalNode) -> None:
    recorder = Recorder(node)
    node.raft.on_leader_change(recorder.start, recorder.stop)
    term = node.raft.metrics().term
    await recorder.wait_for(("start", term))
    await node.stop()
    assert recorder.events[-1] == ("stop", term)


async def test_a_callback_is_called_again_after_an_exception(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with LocalCluster(tmp_path) as cluster:
        node = await cluster.bootstrap()
        recorder = Recorder(node)

        async def start(term: int) -> None:
            if not recorder.events:
                recorder.record("broken", term)
                raise ZeroDivisionError("failed")
            await recorder.start(term)

        with caplog.at_level(logging.ERROR):
            work = node.raft.on_leader_change(start, recorder.stop)
            term = node.raft.metrics().term
            await recorder.wait_for(("start", term))
            assert await node.raft.propose(b"e1") == b"e1:1"
            await work.close()
        assert [event for event, _ in recorder.events] == ["broken", "start", "cancelled", "stop"]
        assert "on_leader_change callback failed in term" in caplog.text
        with pytest.raises(TypeError, match="a function that takes the term"):
            node.raft.on_leader_change(None)  # type: ignore[arg-type]


async def test_a_former_leader_cannot_propose_with_its_old_term(tmp_path: Path) -> None:
    """Its proposals must not be forwarded to the next leader (known bug 63)."""
    async with LocalCluster(tmp_path) as cluster:
        leader, other = await cluster.leader_and_follower()
        term = leader.raft.metrics().term
        assert await leader.raft.propose(b"e1", term=term) == b"e1:1"
        with pytest.raises(NotLeader):
            await other.raft.propose(b"e2", term=term)
        await leader.raft.admin.transfer_leader(other.id)
        with pytest.raises(NotLeader):
            await leader.raft.propose(b"e3", term=term)
        await other.raft.admin.transfer_leader(leader.id)
        await leader.raft.wait(10).leader(leader.id)
        with pytest.raises(NotLeader, match=f"for the leader of term {term}"):
            await leader.raft.propose(b"e4", term=term)
        assert set(leader.machine.counts) == {"e1"}
        for invalid in (0, -1, True, 1.5):
            with pytest.raises(ConfigError if type(invalid) is int else TypeError, match="term"):
                await leader.raft.propose(b"e5", term=invalid)  # type: ignore[arg-type]
