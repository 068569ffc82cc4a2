"""Operations of administrators and tests: compaction, runtime settings, queries and messages."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftify import Config, create_client
from raftify.errors import ConfigError, DeadlineExceeded, QueryFailed, RaftifyError
from tests.support.local_cluster import LocalCluster
from tests.support.machines import PlainTally, Tally

pytestmark = [pytest.mark.slow, pytest.mark.real]


class TallyWithAsyncQuery(Tally):
    async def query(self, data: bytes) -> bytes:
        return str(self.counts[data.decode()]).encode()


class TallyWithPlainQuery(PlainTally):
    def query(self, data: bytes) -> bytes:
        if data == b"broken":
            raise ZeroDivisionError("failed")
        if data == b"text":
            return "text"  # type: ignore[return-value]
        return str(self.counts[data.decode()]).encode()


@pytest.mark.parametrize("machine", [TallyWithAsyncQuery, TallyWithPlainQuery])
async def test_queries_are_linearizable_on_every_node(tmp_path: Path, machine: type[Tally]) -> None:
    async with LocalCluster(tmp_path, machine) as cluster:
        leader, follower = await cluster.leader_and_follower()
        async with create_client(follower.address) as client:
            for number in range(1, 6):
                await leader.raft.propose(b"e")
                expected = str(number).encode()
                assert await follower.raft.query(b"e") == expected
                assert await leader.raft.query(b"e") == expected
                assert await client.query(b"e") == expected
            await follower.raft.read_index()
            assert await client.query(b"e", stale=True) == b"5"
            assert await follower.raft.query(b"e", stale=True) == b"5"


async def test_a_failed_query_does_not_stop_the_node(tmp_path: Path) -> None:
    async with LocalCluster(tmp_path, TallyWithPlainQuery) as cluster:
        node = await cluster.bootstrap()
        with pytest.raises(
            QueryFailed, match="query of TallyWithPlainQuery raised ZeroDivisionError"
        ):
            await node.raft.query(b"broken")
        with pytest.raises(QueryFailed, match="returned str, not bytes"):
            await node.raft.query(b"text")
        with pytest.raises(TypeError, match="a query must be bytes"):
            await node.raft.query("e")  # type: ignore[call-overload]
        async with create_client(node.address) as client:
            with pytest.raises(QueryFailed, match="ZeroDivisionError"):
                await client.query(b"broken")
        assert await node.raft.propose(b"e") == b"e:1"
    async with LocalCluster(tmp_path / "other") as cluster:
        node = await cluster.bootstrap()
        with pytest.raises(QueryFailed, match="Tally has no query"):
            await node.raft.query(b"e")


async def test_only_a_stale_query_works_without_a_leader(tmp_path: Path) -> None:
    async with LocalCluster(tmp_path, TallyWithAsyncQuery) as cluster:
        leader, follower = await cluster.leader_and_follower()
        await leader.raft.propose(b"e")
        await follower.raft.read_index()
        for node in list(cluster.nodes.values()):
            if node is not follower:
                await node.stop()
                cluster.nodes.pop(node.id)
        assert await follower.raft.query(b"e", stale=True) == b"1"
        with pytest.raises(RaftifyError):
            await follower.raft.query(b"e", timeout=0.2)


async def test_the_log_is_compacted_up_to_the_snapshot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Config, "_compaction_batch_entries", 3)
    async with LocalCluster(tmp_path) as cluster:
        node = await cluster.bootstrap()
        for number in range(20):
            await node.raft.propose(f"e{number}".encode())
        before = node.raft.metrics().compacted_index
        assert await node.raft.admin.purge_log(10) == before  # there is no snapshot yet
        index = await node.raft.admin.make_snapshot()
        assert (
            node.raft.metrics().compacted_index == before
        )  # the last entries before the snapshot are kept
        assert await node.raft.admin.purge_log(10) == 10
        assert await node.raft.admin.purge_log(5) == 10
        assert await node.raft.admin.purge_log(index + 100) == index
        assert node.raft.metrics().compacted_index == index
        with pytest.raises(ConfigError):
            await node.raft.admin.purge_log(-1)
        assert await node.raft.propose(b"e0") == b"e0:2"


async def test_disabled_elections(tmp_path: Path) -> None:
    async with LocalCluster(tmp_path) as cluster:
        leader, follower = await cluster.leader_and_follower()
        others = [n for n in cluster.nodes.values() if n is not leader]
        for node in others:
            node.raft.admin.runtime_config.elect = False
        term = leader.raft.metrics().term
        await leader.raft.quit(handover=False)
        await leader.task
        cluster.nodes.pop(leader.id)
        with pytest.raises(DeadlineExceeded):
            # Several election timeouts. With elections, there would be a new leader.
            await follower.raft.wait(2.5).until(lambda m: m.term > term, "an election")
        await follower.raft.admin.campaign()
        await follower.raft.wait(10).leader(follower.id)


async def test_disabled_heartbeats_cause_an_election(tmp_path: Path) -> None:
    async with LocalCluster(tmp_path) as cluster:
        leader, follower = await cluster.leader_and_follower()
        term = leader.raft.metrics().term
        leader.raft.admin.runtime_config.heartbeat = False
        await follower.raft.wait(20).until(lambda m: m.term > term, "another election")


async def test_disabled_ticks(tmp_path: Path) -> None:
    async with LocalCluster(tmp_path) as cluster:
        leader, follower = await cluster.leader_and_follower()
        term = leader.raft.metrics().term
        for node in cluster.nodes.values():
            node.raft.admin.runtime_config.tick = False
        with pytest.raises(DeadlineExceeded):
            await follower.raft.wait(2.5).until(lambda m: m.term > term, "an election")
        # Entries are still replicated. A follower outside the quorum can learn of their commit only
        # from the next heartbeat, so the third node stops.
        await cluster.stop(next(n for n in cluster.nodes.values() if n not in (leader, follower)))
        assert await follower.raft.propose(b"e") == b"e:1"


async def test_step_down(tmp_path: Path) -> None:
    async with LocalCluster(tmp_path) as cluster:
        leader, follower = await cluster.leader_and_follower()
        term = leader.raft.metrics().term
        await follower.raft.admin.step_down()
        assert leader.raft.is_leader()
        await leader.raft.admin.step_down()
        assert not leader.raft.is_leader()
        metrics = await leader.raft.wait(20).until(
            lambda m: bool(m.leader_id) and m.term > term, "another leader"
        )
        assert metrics.leader_id
