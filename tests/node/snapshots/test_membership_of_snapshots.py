"""A start takes the membership from the storage, and reads no entry up to the snapshot."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest

from raftify.core.types import Snapshot
from raftify.errors import SnapshotTemporarilyUnavailable
from raftify.testing.simulation import SimulatedCluster
from raftify.wire.records import SnapshotDescriptor
from tests.support.inspection import inside
from tests.support.machines import PlainTally
from tests.support.simulation import simulated


@simulated()
async def test_a_snapshot_is_not_stored_before_its_membership(
    cluster: SimulatedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a crash between the two, the node would keep the old voters: a second quorum."""
    leader, follower = cluster.nodes[1], cluster.nodes[2]
    storage, state = inside(follower).storage, inside(follower).state
    save, stored = storage.save_snapshot, []

    def save_snapshot(snapshot: Snapshot) -> None:
        stored.append(storage.membership().index)
        save(snapshot)

    monkeypatch.setattr(storage, "save_snapshot", save_snapshot)
    await cluster.wait_applied()
    follower.disk_latency = 0.3
    change = await leader.raft.add_learner(9, "absent:1", blocking=False)
    await leader.raft.propose(b"the write of the membership waits behind this entry")
    await cluster.until(lambda: state.applied >= change.index)
    follower.disk_latency = 0.0001
    assert storage.membership().index < change.index
    await follower.raft.admin.make_snapshot()
    assert stored == [change.index]


@simulated(machine=PlainTally)
async def test_a_snapshot_has_no_membership_from_after_its_index(cluster: SimulatedCluster) -> None:
    """A node that restores such a snapshot would apply the change a second time."""
    leader, follower = cluster.nodes[1], cluster.nodes[2]
    state = inside(follower).state
    await leader.raft.propose(b"the next snapshot has something to save")
    await cluster.wait_applied()
    follower.stall(disk=False)
    await leader.raft.propose(b"the snapshot waits until this entry is applied")
    await cluster.until(lambda: state.conf_applied_index > state.applied)
    taking = asyncio.ensure_future(follower.raft.admin.make_snapshot())
    change = await leader.raft.add_learner(9, "absent:1", blocking=False)
    await cluster.until(lambda: state.membership.index == change.index)
    assert state.applied < change.index - 1
    follower.unstall()
    with suppress(SnapshotTemporarilyUnavailable):
        await taking
    snapshot = inside(follower).storage.latest_snapshot()
    assert SnapshotDescriptor.decode(snapshot.data).membership.index <= snapshot.metadata.index
