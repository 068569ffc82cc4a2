"""`batch` surrounds calls of `apply`. No caller sees their effects before its end."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

import pytest

from raftify import (
    AbstractLogEntry,
    AbstractStateMachine,
    OutcomeUnknown,
    RejectEntry,
    StateMachineError,
)
from raftify.errors import ApplyFailed, ResultLost, StorageError
from raftify.testing.simulation import SimulatedCluster, SimulatedNode
from tests.support.inspection import inside
from tests.support.simulation import has_paused, simulated, start_with


@dataclass
class Add(AbstractLogEntry[int]):
    amount: int


@dataclass
class Double(AbstractLogEntry[int]):
    pass


REJECTED = Add(-1)
FAILING = Add(0)


@dataclass
class Database:
    """The committed state. It survives a crash."""

    total: int = 0
    index: int = 0
    commits: int = 0
    is_broken: bool = False
    #: The transaction suppresses an exception of its block, without a commit.
    suppresses: bool = False
    after_commit: Callable[[], None] = lambda: None


class Sum(AbstractStateMachine):
    """Has a plain `apply` and a synchronous `batch`."""

    def __init__(self, database: Database | None = None, entry_type: Any = Add | Double) -> None:
        self.entry_type = entry_type
        self.database = database or Database()
        self.total = self.database.total

    @contextmanager
    def transaction(self) -> Iterator[None]:
        try:
            yield
        except Exception:
            if not self.database.suppresses:
                raise
        else:
            self.commit()

    def commit(self) -> None:
        if self.database.is_broken:
            raise StorageError("the commit has failed")
        self.database.total = self.total
        self.database.index = self.entry_index
        self.database.commits += 1
        self.database.after_commit()

    def execute(self, entry: Add | Double) -> int:
        if entry == REJECTED:
            raise RejectEntry("the amount is negative")
        if entry == FAILING:
            raise ValueError("a bug")
        self.total += entry.amount if isinstance(entry, Add) else self.total
        return self.total

    def batch(self) -> Any:
        return self.transaction()

    def apply(self, entry: Add | Double) -> Any:
        return self.execute(entry)

    def applied_index(self) -> int:
        return self.database.index

    def snapshot(self) -> bytes:
        return b"%d" % self.total

    def restore(self, data: bytes) -> None:
        self.total = int(data)
        self.database.total = self.total
        self.database.index = self.entry_index


class AsyncApply(Sum):
    async def apply(self, entry: Add | Double) -> int:
        await asyncio.sleep(0.0001)  # other tasks run while the transaction is open
        return self.execute(entry)


class AsyncBatch(AsyncApply):
    @asynccontextmanager
    async def batch(self) -> AsyncIterator[None]:
        with self.transaction():
            yield
            await asyncio.sleep(0.01)  # the commit is slow


Cluster = SimulatedCluster[Sum]
Node = SimulatedNode[Sum]

# The invariants assume that each start applies the entries after the snapshot again.
scenario = simulated(0, invariants=False)


@pytest.fixture(params=[Sum, AsyncApply, AsyncBatch])
def machine(request: pytest.FixtureRequest) -> Any:
    return request.param


async def start(cluster: Cluster, machine: type[Sum], size: int = 1) -> Node:
    """Start a cluster, and return its leader."""
    cluster.make_machine = machine
    await cluster.start(size, first_leader=1)
    await cluster.converge()
    return cluster.nodes[1]


def start_again(node: Node, entry_type: Any = Add | Double) -> None:
    """Start `node` with its database."""
    start_with(node, partial(type(node.machine), node.machine.database, entry_type))


@pytest.mark.slow
@scenario
async def test_many_entries_share_a_commit_and_their_results_wait_for_it(
    cluster: Cluster, machine: type[Sum]
) -> None:
    node = await start(cluster, machine)
    database = node.machine.database
    raft = node.raft

    async def add() -> None:
        total = await raft.propose(Add(1))
        assert database.total >= total

    async def reject() -> None:
        with pytest.raises(RejectEntry):
            await raft.propose(REJECTED)

    await asyncio.gather(*(call() for call in [add, reject] * 100))
    assert database.total == 100
    assert database.commits < 20


@pytest.mark.slow
@scenario
async def test_no_read_sees_an_open_transaction(cluster: Cluster, machine: type[Sum]) -> None:
    node = await start(cluster, machine)
    writes = asyncio.ensure_future(node.raft.propose_many([Add(1)] * 500))
    while not writes.done():
        assert await node.raft.read(lambda state: state.total == state.database.total)
        await asyncio.sleep(0.001)  # a read alone takes no virtual time
    assert await writes == list(range(1, 501))


@pytest.mark.slow
@scenario
async def test_a_failed_commit_stops_the_node_and_the_next_start_applies_the_entry(
    cluster: Cluster, machine: type[Sum]
) -> None:
    node = await start(cluster, machine)
    node.machine.database.is_broken = True

    with pytest.raises(OutcomeUnknown):
        await node.raft.propose(Add(5))
    with pytest.raises(StateMachineError) as raised:
        await node.outcome()
    assert raised.value.operation == "batch"
    assert isinstance(raised.value.__cause__, StorageError)

    node.machine.database.is_broken = False
    start_again(node)
    assert await node.raft.propose(Add(1)) == 6


@pytest.mark.parametrize("suppresses", [False, True])
@scenario
async def test_an_error_of_apply_fails_its_entry_also_if_the_block_suppresses_it(
    cluster: Cluster, machine: type[Sum], *, suppresses: bool
) -> None:
    node = await start(cluster, machine)
    node.machine.database.suppresses = suppresses

    results = await asyncio.gather(
        node.raft.propose(Add(1)), node.raft.propose(FAILING), return_exceptions=True
    )
    assert results[0] == 1
    assert isinstance(results[1], ApplyFailed)
    assert node.machine.database.total == 1


def crash_after_commit_of(total: int, node: Node) -> None:
    """Crash `node` when its database has `total`, before the response can leave."""
    database = node.machine.database

    def crash() -> None:
        if database.total == total:
            database.after_commit = lambda: None
            node.crash_after(0)

    database.after_commit = crash


@pytest.mark.slow
@scenario
async def test_a_caller_gets_its_result_from_the_next_leader_after_a_crash_behind_the_commit(
    cluster: Cluster, machine: type[Sum]
) -> None:
    leader = await start(cluster, machine, size=3)
    crash_after_commit_of(5, leader)
    async with cluster.client() as client:
        assert await client.propose(Add(5)) == 5
    assert not leader.running

    start_again(leader)
    await cluster.converge()
    assert [node.machine.database.total for node in cluster.running()] == [5, 5, 5]


@pytest.mark.slow
@scenario
async def test_a_single_node_does_not_repeat_a_request_after_a_crash_behind_the_commit(
    cluster: Cluster, machine: type[Sum]
) -> None:
    node = await start(cluster, machine)
    crash_after_commit_of(5, node)
    async with cluster.client() as client:
        request = asyncio.ensure_future(client.propose(Add(5)))
        await node.ended()
        start_again(node)

        # The database has the effect, but the result was only in the memory of the node.
        with pytest.raises(ResultLost):
            await request
        assert await client.propose(Add(1)) == 6


@pytest.mark.slow
@scenario
async def test_a_pause_commits_the_earlier_entries_but_not_the_index_of_the_unreadable_one(
    cluster: Cluster, machine: type[Sum]
) -> None:
    leader = await start(cluster, machine, size=3)
    old = cluster.nodes[3]
    old.crash()
    await leader.raft.propose_many([Add(3), Double(), Add(1)])

    for _ in range(2):  # at the second start, the block is empty
        start_again(old, entry_type=Add)
        await cluster.until(lambda: has_paused(old))
        assert old.machine.database.total == 3
        assert old.machine.database.index == inside(old).applied
        old.crash()

    start_again(old)
    await cluster.converge()
    assert old.machine.database.total == 7
