"""New kinds of entries are used only after an explicit step, when all members support them.

Decision "Old data, no old members" has the rules. The tests pretend that this release has a further
level.
"""

from __future__ import annotations

import asyncio
import sys
from dataclasses import replace

import grpc
import pytest

from raftify.core.raw_node import RawNode
from raftify.core.types import Entry
from raftify.errors import (
    ConfChangeRejected,
    JoinRejected,
    PeerRejected,
    StorageError,
    is_retryable,
)
from raftify.peers import FEATURE_LEVEL_RELEASES, MAX_FEATURE_LEVEL
from raftify.testing.simulation import SimulatedCluster
from raftify.transport.connection.rpc_errors import error_of_call
from raftify.transport.interface import Handshake
from raftify.transport.protocol.handshake import (
    caller_metadata,
    check_caller,
    peer_metadata,
    read_handshake,
)
from raftify.wire import raft_service_pb2 as pb
from tests.node.rejections import service_of
from tests.support.simulation import follower, membership, simulated

OWN = Handshake("c", 1, 2)
NEXT_LEVEL = MAX_FEATURE_LEVEL + 1


def upgrade(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let all nodes support `NEXT_LEVEL`, as after the installation of the next release."""
    monkeypatch.setitem(FEATURE_LEVEL_RELEASES, NEXT_LEVEL, "9.0")
    for name, module in list(sys.modules.items()):
        if name.startswith("raftify.") and "MAX_FEATURE_LEVEL" in vars(module):
            monkeypatch.setattr(module, "MAX_FEATURE_LEVEL", NEXT_LEVEL)


async def rolling_upgrade(cluster: SimulatedCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    upgrade(monkeypatch)
    for node in cluster.running():
        node.crash()
        node.start()
        await node.raft.ready()


@pytest.mark.slow
@simulated()
async def test_the_level_is_raised_when_all_members_are_connected(
    cluster: SimulatedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    await rolling_upgrade(cluster, monkeypatch)
    absent = await follower(cluster)
    absent.crash()
    leader = await cluster.leader()
    with pytest.raises(ConfChangeRejected, match=rf"node {absent.id}\) is not connected"):
        await leader.raft.admin.raise_feature_level()
    assert membership(leader).feature_level == MAX_FEATURE_LEVEL
    absent.start()
    await absent.raft.ready()
    changed = await absent.raft.admin.raise_feature_level()
    assert changed.feature_level == NEXT_LEVEL
    again = await leader.raft.admin.raise_feature_level()
    assert again.index == changed.index
    for node in cluster.running():
        await node.raft.wait(10).applied_index_at_least(changed.index)
        assert membership(node).redacted() == changed.redacted()


@pytest.mark.slow
@simulated()
async def test_the_level_survives_restarts_and_reaches_new_members(
    cluster: SimulatedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    await rolling_upgrade(cluster, monkeypatch)
    leader = await cluster.leader()
    await leader.raft.admin.raise_feature_level()
    await leader.raft.admin.make_snapshot()
    for node in cluster.running():
        node.crash()
        node.start()
    new = await cluster.join()
    for node in (*cluster.running(), new):
        assert membership(node).feature_level == NEXT_LEVEL


@simulated()
async def test_nodes_of_an_older_release_are_rejected_after_the_step(
    cluster: SimulatedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    await rolling_upgrade(cluster, monkeypatch)
    leader, other = await cluster.leader(), await follower(cluster)
    service = service_of(leader)
    current = service_of(other).handshake(leader.id)
    old = replace(current, max_feature_level=MAX_FEATURE_LEVEL)
    check = service.check_handshake
    check(old)
    with monkeypatch.context() as patch:
        patch.setattr(service, "check_handshake", lambda h: check(old if h == current else h))
        with pytest.raises(ConfChangeRejected, match=rf"node {other.id}\) .* only level 2"):
            await leader.raft.admin.raise_feature_level()
    service.check_handshake(current)
    await leader.raft.admin.raise_feature_level()
    service.check_handshake(current)
    with pytest.raises(PeerRejected, match=r"levels 2 to 2, .* 3 to 3: install raftify 9\.0"):
        service.check_handshake(old)


@simulated()
async def test_nodes_stop_at_an_entry_of_a_newer_release(cluster: SimulatedCluster) -> None:
    """If a node ignored the entry, its membership would differ from that of newer nodes."""
    context = (await cluster.leader()).runtime.context
    command = pb.InternalCommand(set_feature_level=NEXT_LEVEL)
    entry = Entry(context=command.SerializeToString())

    def propose(raw: RawNode) -> None:
        raw.propose_batch([entry])

    context.queue.put_call(propose)
    await asyncio.sleep(10)  # the followers first need a new leader that commits the entry
    for node in list(cluster.nodes.values())[:2]:
        assert not node.running
        with pytest.raises(StorageError, match="written by a newer release"):
            await node.outcome()


@pytest.mark.parametrize(
    ("lowest", "highest", "accepted"), [(2, 2, True), (2, 9, True), (1, 1, False), (3, 9, False)]
)
def test_releases_with_a_common_level_can_communicate(
    lowest: int, highest: int, accepted: bool
) -> None:
    handshake = replace(OWN, feature_level=lowest, max_feature_level=highest)
    given = peer_metadata(handshake)
    if accepted:
        try:
            assert read_handshake(given) == handshake
            check_caller(given, replace(OWN, from_id=2))
        except PeerRejected as error:
            pytest.fail(f"the releases have a common level, but {error}")
        return
    for check in (read_handshake, lambda fields: check_caller(fields, OWN)):
        with pytest.raises(PeerRejected, match=f"levels {lowest} to {highest}, .* 2 to 2: install"):
            check(given)


def test_an_old_client_may_call_but_an_old_node_may_not_join(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    raised, old = replace(OWN, feature_level=NEXT_LEVEL), caller_metadata("c", 1)
    upgrade(monkeypatch)
    check_caller(old, raised)
    check_caller(caller_metadata("c", 1), raised, joins=True)
    with pytest.raises(JoinRejected, match="install raftify"):
        check_caller(old, raised, joins=True)


def test_a_call_that_a_node_does_not_have_is_sent_to_another_node() -> None:
    metadata = grpc.aio.Metadata()
    answer = grpc.aio.AioRpcError(grpc.StatusCode.UNIMPLEMENTED, metadata, metadata)
    assert is_retryable(error_of_call(answer, "n:1", is_mutation=True))
