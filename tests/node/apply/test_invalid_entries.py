"""An invalid entry or query fails one request."""

from __future__ import annotations

from pathlib import Path

import grpc
import pytest

from raftify import RejectEntry, create_client
from raftify.errors import ApplyFailed, QueryFailed
from raftify.testing.invariants import AllInvariants
from raftify.testing.simulation import SimulatedCluster, simulate
from raftify.transport.connection.rpc_errors import typed_error_in
from raftify.wire import raft_service_pb2 as pb
from tests.support.inspection import inside
from tests.support.local_cluster import LocalCluster
from tests.support.machines import PlainTally, Tally
from tests.support.simulation import follower, simulated, tally

pytestmark = pytest.mark.slow


def check(data: bytes) -> bytes:
    if not data.isdigit():
        raise RejectEntry(data.decode())
    return data


class Digits(Tally):
    async def apply(self, data: bytes) -> bytes:
        return await super().apply(check(data))


class PlainDigits(PlainTally):
    def apply(self, data: bytes) -> bytes:  # type: ignore[override]
        return super().apply(check(data))

    def query(self, data: bytes) -> bytes:
        return next(iter(data.split()))


@pytest.mark.parametrize("machine", [Digits, PlainDigits])
def test_a_rejected_entry_fails_one_request(machine: type[Tally]) -> None:
    async def scenario(cluster: SimulatedCluster[Tally]) -> None:
        await cluster.start(3)
        leader, other = await cluster.leader(), await follower(cluster)
        before = await cluster.converge()
        async with cluster.client() as client:
            for caller in (leader.raft, other.raft, client):
                with pytest.raises(RejectEntry, match=r"^two lines$"):
                    await caller.propose(b"two\nlines")
                results = await caller.propose_many([b"1", b"", b"2"], return_exceptions=True)
                assert [type(result) for result in results] == [bytes, RejectEntry, bytes]
        assert await cluster.converge() == before + 12  # no retries
        for node in cluster.running():
            node.crash()
            node.start()
        await cluster.converge()
        assert [dict(tally(node).counts) for node in cluster.running()] == [{"1": 3, "2": 3}] * 3

    simulate(scenario, machine=machine, seed=0, observers=[AllInvariants()])


class PersistentDigits(Digits):
    stored = 0

    async def apply(self, data: bytes) -> bytes:
        result = await super().apply(data)
        self.stored = self.entry_index
        return result

    def applied_index(self) -> int:
        return self.stored


def test_a_persistent_state_needs_no_index_of_a_rejected_entry() -> None:
    machine = PersistentDigits()

    async def scenario(cluster: SimulatedCluster[PersistentDigits]) -> None:
        (node,) = await cluster.start(1)
        for count in (1, 2, 3):
            result, _ = await node.raft.propose_many([b"1", b"x"], return_exceptions=True)
            assert result == b"1:%d" % count
            if count == 2:
                await node.raft.admin.make_snapshot()
            node.crash()
            node.start()
            await cluster.converge()

    simulate(scenario, machine=lambda: machine, seed=0)


@pytest.mark.real
async def test_a_long_reason_reaches_grpc_clients(tmp_path: Path) -> None:
    data = "\N{PEAR}".encode() * 10_000
    async with LocalCluster(tmp_path, Digits) as cluster:
        node = await cluster.bootstrap()
        async with create_client(node.address) as client:
            with pytest.raises(RejectEntry, match=r"^\N{PEAR}{249}[.]{3}$"):
                await client.propose(data)
        async with grpc.aio.insecure_channel(node.address) as channel:
            request = pb.ProposeArgs(msg=data).SerializeToString()
            call: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary(
                "/raftify.RaftService/Propose"
            )
            with pytest.raises(grpc.aio.AioRpcError) as caught:
                await call(request)
        assert caught.value.code() is grpc.StatusCode.INVALID_ARGUMENT
        assert isinstance(typed_error_in(caught.value), RejectEntry)


@simulated(machine=Digits)
async def test_another_exception_names_the_entry_and_the_line_but_no_data(
    cluster: SimulatedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def apply(self: Digits, data: bytes) -> bytes:
        return b"%d" % int(data)

    leader = await cluster.leader()
    await leader.raft.propose(b"1")
    index = await cluster.converge() + 1
    monkeypatch.setattr(Digits, "apply", apply)
    with pytest.raises(ApplyFailed, match=f"entry {index} .* test_invalid_entries.py") as raised:
        await leader.raft.propose(b"secret")
    assert "secret" not in str(raised.value)
    assert "secret" not in str(inside(leader).report().problems)


@pytest.mark.real
async def test_stop_iteration_in_a_query_does_not_block_the_node(tmp_path: Path) -> None:
    async with LocalCluster(tmp_path, PlainDigits) as cluster:
        node = await cluster.bootstrap()
        with pytest.raises(QueryFailed, match="StopIteration"):
            await node.raft.query(b"", timeout=5)
        assert await node.raft.propose(b"1") == b"1:1"
