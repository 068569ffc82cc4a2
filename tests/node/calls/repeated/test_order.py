"""The calls of one caller keep their order and their batches, and a refusal leaves no hole."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace

import pytest

from raftify.core.config import RaftConfig
from raftify.core.raw_node import RawNode
from raftify.core.runs import count_entries
from raftify.core.types import Entry
from raftify.errors import ProposalTooLarge, QuotaExceeded
from raftify.features.quota import StorageQuota
from raftify.node.calls.from_clients import ClientHandlers
from raftify.transport.run import Run
from tests.node.calls.repeated.schedules import Cluster, Log, numbered, roles, seen
from tests.support.simulation import simulated


@pytest.fixture
def batches(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The number of entries in each batch that a leader appends."""
    sizes: list[int] = []
    append = RawNode.propose_batch

    def record(raw: RawNode, entries: Sequence[Entry]) -> tuple[int, int]:
        sizes.append(count_entries(entries))
        return append(raw, entries)

    monkeypatch.setattr(RawNode, "propose_batch", record)
    return sizes


@pytest.fixture
def attempts(monkeypatch: pytest.MonkeyPatch) -> list[bytes]:
    """The data of each attempt that a member receives from a client."""
    received: list[bytes] = []
    submit = ClientHandlers.submit

    def record(handlers: ClientHandlers, run: Run) -> None:
        received.extend(run.data)
        submit(handlers, run)

    monkeypatch.setattr(ClientHandlers, "submit", record)
    return received


@pytest.mark.slow
@pytest.mark.parametrize("caller", ["client", "leader", "follower"])
@simulated(machine=Log, invariants=False)
async def test_propose_many_keeps_its_order_during_a_transfer(
    cluster: Cluster, caller: str
) -> None:
    """The leader admits only a part of the entries at once, so it refuses the others."""
    leader, follower, other = await roles(cluster)
    target = {"client": cluster.client(), "leader": leader.raft, "follower": follower.raft}[caller]
    await target.propose(b"1")
    entries = numbered(2, 3000)
    first_index = leader.raft.metrics().last_index
    leader.apply_latency = 0.01
    call = asyncio.create_task(target.propose_many(entries))
    await cluster.until(lambda: leader.raft.metrics().last_index > first_index)
    await leader.raft.admin.transfer_leader(other.id)
    assert len(other.machine.seen) < 3000
    assert await call == entries
    assert await seen(cluster) == [b"1", *entries]


@pytest.mark.parametrize("caller", ["client", "leader", "follower"])
@simulated(
    machine=Log,
    invariants=False,
    max_proposal_bytes=20_000,
    raft_config=RaftConfig(max_uncommitted_size=64_000, max_size_per_msg=32_000),
)
async def test_small_entries_do_not_pass_large_ones_that_wait_for_space(
    cluster: Cluster, caller: str
) -> None:
    leader, follower, _ = await roles(cluster)
    target = {"client": cluster.client(), "leader": leader.raft, "follower": follower.raft}[caller]
    names = numbered(1, 40)
    entries = [name if int(name) % 2 else name.ljust(16_000) for name in names]
    assert await target.propose_many(entries, return_exceptions=True) == names
    assert [each.strip() for each in await seen(cluster)] == names


@pytest.mark.slow
@pytest.mark.parametrize("disturbance", ["transfer", "cancellation", "refusal"])
@pytest.mark.parametrize("caller", ["client", "leader"])
@simulated(machine=Log, invariants=False, max_proposal_bytes=100)
async def test_a_disturbance_does_not_end_the_batching(
    cluster: Cluster, batches: list[int], caller: str, disturbance: str
) -> None:
    leader, _, other = await roles(cluster)
    target = cluster.client() if caller == "client" else leader.raft
    await target.propose(b"first")

    async def write() -> None:
        for _ in range(12):
            await target.propose(b"x")

    writers = [asyncio.create_task(write()) for _ in range(64)]
    await cluster.until(lambda: sum(batches) > 64)
    if disturbance == "transfer":
        await leader.raft.admin.transfer_leader(other.id)
    elif disturbance == "cancellation":
        for writer in writers[::16]:
            writer.cancel()
    else:
        with pytest.raises(ProposalTooLarge):
            await target.propose(bytes(101))
    start = cluster.now
    batches.clear()
    await asyncio.gather(*(writer for writer in writers if not writer.cancelling()))
    assert sum(batches) > 300
    assert sum(batches) / len(batches) > 8
    assert cluster.now - start < 0.5


@pytest.mark.slow
@simulated(machine=Log, invariants=False)
async def test_a_full_disk_ends_the_rest_of_propose_many(
    cluster: Cluster, attempts: list[bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The disk would have space for the small entries behind the large one."""

    def check(quota: StorageQuota, size: int, count: int) -> None:
        if size >= 10_000:
            raise QuotaExceeded("the disk is full")

    monkeypatch.setattr(StorageQuota, "check", check)
    client = cluster.client()
    entries = [b"1", b"2", *[bytes(10_000), b"x"] * 249]
    first, second, *errors = await client.propose_many(entries, return_exceptions=True)
    assert [first, second] == [b"1", b"2"]
    assert Counter(map(type, errors)) == {QuotaExceeded: 498}
    assert 0 < len(attempts) <= 2 * len(entries)
    assert await client.propose(b"3") == b"3"
    assert await seen(cluster) == numbered(1, 3)


@pytest.mark.slow
@simulated(machine=Log, invariants=False, max_proposal_bytes=100)
async def test_invalid_entries_of_a_new_client_cost_few_attempts(
    cluster: Cluster, attempts: list[bytes]
) -> None:
    cluster.config = replace(cluster.config, max_proposal_bytes=1000)  # only the leader refuses
    valid = numbered(1, 450)
    entries = [*valid]
    for position in range(0, 500, 10):
        entries.insert(position, bytes(101))
    outcomes = await cluster.client().propose_many(entries, return_exceptions=True)
    assert [each for each in outcomes if not isinstance(each, ProposalTooLarge)] == valid
    assert attempts.count(bytes(101)) == 100  # in its run, and then alone
    assert len(attempts) <= 3 * len(entries)
    assert await seen(cluster) == valid
