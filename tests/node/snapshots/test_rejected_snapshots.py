"""The file of a received snapshot is deleted if the node does not install it."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from raftify import LmdbStorage, MemStorage
from raftify.core.types import Message, MessageType
from raftify.errors import SnapshotOutOfDate
from raftify.node.shared.queue import ReadyLoopQueue
from raftify.testing.simulation import SimulatedCluster
from raftify.wire.records import SnapshotDescriptor
from tests.support.inspection import inside
from tests.support.simulation import simulated


@pytest.mark.slow
@pytest.mark.parametrize("is_old_term", [False, True])
@simulated(2)
async def test_a_rejected_snapshot_is_deleted(cluster: SimulatedCluster, is_old_term: bool) -> None:
    leader = await cluster.leader()
    (follower,) = (node for node in cluster.running() if node is not leader)
    await leader.raft.propose(b"a")
    await leader.raft.admin.make_snapshot()
    await cluster.wait_applied()
    before = {*follower.storage._folder.names}
    snapshot = inside(leader).storage.latest_snapshot()
    sink = inside(follower).storage.create_snapshot_sink("late")
    sink.write(b"data")
    file_id, size, crc32 = sink.finish()
    old = SnapshotDescriptor.decode(snapshot.data)
    descriptor = replace(old, file_id=file_id, size_bytes=size, crc32=crc32)
    message = Message(
        msg_type=MessageType.SNAPSHOT,
        to=follower.id,
        from_=leader.id,
        term=leader.raft.metrics().term - is_old_term,
        snapshot=replace(snapshot, data=descriptor.encode()),
    )
    assert message.term
    assert {*follower.storage._folder.names} != before
    await inside(follower).part(ReadyLoopQueue).put_messages([message])
    await cluster.until(lambda: {*follower.storage._folder.names} == before, 1)


@pytest.mark.parametrize("is_on_disk", [False, True])
def test_a_file_stays_while_another_transfer_of_it_waits(tmp_path: Path, is_on_disk: bool) -> None:
    storage = LmdbStorage.create(tmp_path) if is_on_disk else MemStorage()
    for _ in range(2):
        sink = storage.create_snapshot_sink("twice")
        sink.write(b"data")
        descriptor = SnapshotDescriptor(*sink.finish())
    snapshot = replace(storage.latest_snapshot(), data=descriptor.encode())
    storage.discard_snapshot_file("twice")
    with storage.open_snapshot(snapshot) as file:
        assert file.read() == b"data"
    storage.discard_snapshot_file("twice")
    with pytest.raises(SnapshotOutOfDate):
        storage.open_snapshot(snapshot)
    storage.close()
