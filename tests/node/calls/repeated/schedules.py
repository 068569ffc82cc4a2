"""The state machines for the tests of repeated calls, and the steps that their schedules share."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable
from typing import Any

from raftify import AbstractStateMachine, Raft, RaftServiceClient, SqliteStateMachine
from raftify.node.apply.runner import StateMachineRunner
from raftify.testing.simulation import SimulatedCluster, SimulatedNode
from tests.support.inspection import inside

Target = Raft[Any] | RaftServiceClient
#: The name of the client's machine.
CALLER = "caller"


class Log(AbstractStateMachine):
    """Appends each entry to a list. The result is the position in that list, from 1 on.

    b"bad" fails after its change. So does b"fussy", unless the machine is tolerant. b"pad 500" has
    a result of 500 bytes.
    """

    is_tolerant = False
    restore_seconds = 0

    def __init__(self) -> None:
        self.seen: list[bytes] = []

    def apply(self, data: bytes) -> bytes:
        self.seen.append(data[:100])
        if data == b"bad" or (data == b"fussy" and not self.is_tolerant):
            raise KeyError(data)
        size = int(data[4:]) if data.startswith(b"pad ") else 0
        return (b"%d" % len(self.seen)).ljust(size)

    def query(self, data: bytes) -> bytes:
        return b"%d" % len(self.seen)

    def snapshot(self) -> bytes:
        return b"".join(each.hex().encode() + b"\n" for each in self.seen)

    async def restore(self, data: bytes) -> None:
        await asyncio.sleep(self.restore_seconds)
        self.seen = [bytes.fromhex(line) for line in data.decode().splitlines()]


class SqliteLog(SqliteStateMachine):
    """Like `Log`, without the special entries."""

    schema = "CREATE TABLE seen (position INTEGER PRIMARY KEY, data)"

    def apply(self, data: bytes) -> bytes:
        return b"%d" % self.db.execute("INSERT INTO seen VALUES (NULL, ?)", (data,)).lastrowid

    def query(self, data: bytes) -> bytes:
        return b"%d" % len(self.seen)

    @property
    def seen(self) -> list[bytes]:
        return [row[0] for row in self.db.execute("SELECT data FROM seen ORDER BY position")]


Cluster = SimulatedCluster[Any]
Node = SimulatedNode[Any]


def numbered(first: int, count: int) -> list[bytes]:
    """Return distinct entries. They are also the results of `Log` from the position `first` on."""
    return [b"%d" % number for number in range(first, first + count)]


async def roles(cluster: Cluster) -> list[Node]:
    """Return the running nodes, the leader first."""
    leader = await cluster.leader()
    return [leader, *(node for node in cluster.running() if node is not leader)]


async def seen(cluster: Cluster) -> list[bytes]:
    """Return the entries in the state, which must be equal on all running members."""
    await cluster.converge()
    first, *others = (node.machine.seen for node in cluster.running())
    assert all(other == first for other in others)
    return first


async def outcome(call: Awaitable[Any]) -> Any:
    """Return the result of `call`, or its exception."""
    return (await asyncio.gather(call, return_exceptions=True))[0]


async def commit_without_response(
    cluster: Cluster, target: Target, *entries: bytes, **options: Any
) -> list[asyncio.Task[Any]]:
    """Begin a call for each entry, and return when the leader has committed them.

    The leader's state machine stays stalled. Each task returns the `outcome` of its call.
    """
    leader = await cluster.leader()
    last_index = leader.raft.metrics().last_index + len(entries)
    leader.stall(disk=False)
    proposals = [target.propose(data, timeout=200, **options) for data in entries]
    calls = [asyncio.create_task(outcome(proposal)) for proposal in proposals]
    await cluster.until(lambda: inside(leader).committed >= last_index)
    return calls


async def lose_response(cluster: Cluster, client: Target, data: bytes) -> asyncio.Task[Any]:
    """Let the leader crash before its response, and its successor apply `data`.

    The client has the name `CALLER`. It cannot repeat its call before `cluster.heal()`.
    """
    leader = await cluster.leader()
    (call,) = await commit_without_response(cluster, client, data)
    cluster.network.isolate(CALLER)
    leader.crash()
    assert (await seen(cluster))[-1] == data
    return call


async def snapshot_and_restart(cluster: Cluster) -> None:
    """Restart all running members from a snapshot that has all entries."""
    await cluster.converge()
    for node in cluster.running():
        await node.raft.admin.make_snapshot()
    for node in cluster.running():
        node.crash(power_lost=False)
        node.start()


def slow_down_undos(cluster: Cluster) -> None:
    """Let each `restore` take 4 s, and let the nodes expect that."""
    for node in cluster.running():
        node.machine.restore_seconds = inside(node).part(StateMachineRunner).durations.restore = 4


async def paused_successor(cluster: Cluster, leader: Node) -> tuple[Node, int]:
    """Cut off the stalled `leader`. Return its successor, and the entry at which that pauses."""
    cluster.network.isolate(leader.name)
    leader.unstall()
    others = [node for node in cluster.running() if node is not leader]
    await cluster.until(lambda: any(node.leads and inside(node).pause for node in others))
    (successor,) = (node for node in others if node.leads)
    found = re.search(r"apply entry (\d+)", inside(successor).pause)
    assert found
    return successor, int(found[1])
