"""New kinds of entries are used only after an explicit step, when all members support them.

Decision 0022 has the rules. tests/raft/node/membership/test_rolling_upgrade.py runs them with two
releases.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from raftify.core.types import Entry
from raftify.errors import (
    CallNotImplemented,
    JoinRejected,
    PeerRejected,
    UnsupportedFeatureLevel,
    UnsupportedStorageVersion,
    is_retryable,
)
from raftify.raft.peers import MAX_FEATURE_LEVEL, Membership
from raftify.raft.sessions import OPEN_ENTRY
from raftify.raft.transport.interface import Handshake
from raftify.raft.transport.protocol.handshake import (
    MAX_PROTOCOL_KEY,
    PROTOCOL_KEY,
    caller_metadata,
    check_caller,
    peer_metadata,
    read_handshake,
)
from raftify.raft.wire import raft_service_pb2 as pb
from raftify.testing.simulation import SimulatedCluster
from tests.raft.node.start.test_cluster_uid import service_of
from tests.support.simulation import follower, membership, simulated

OWN = Handshake("c", 1, "store", 2)


@pytest.fixture(autouse=True)
def _created_by_release_0_1_0(monkeypatch: pytest.MonkeyPatch) -> None:
    create = Membership.of

    def at_level_0(*args: Any, **kwargs: Any) -> Membership:
        return replace(create(*args, **kwargs), feature_level=0)

    monkeypatch.setattr(Membership, "of", at_level_0)


@simulated()
async def test_the_step_ends_the_handshake_with_store_ids(cluster: SimulatedCluster) -> None:
    leader, other = await cluster.leader(), await follower(cluster)
    old = replace(service_of(other).handshake(leader.id), sender_proof="", receiver_proof="")
    service_of(leader).check_handshake(old)
    with pytest.raises(UnsupportedFeatureLevel, match="raise-feature-level"):
        await leader.raft.block_machines(["a"])
    await other.raft.raise_feature_level()
    assert not service_of(other).handshake(leader.id).from_store_id
    with pytest.raises(PeerRejected):
        service_of(leader).check_handshake(old)


@simulated()
async def test_the_level_is_raised_when_all_members_are_connected(
    cluster: SimulatedCluster,
) -> None:
    absent = await follower(cluster)
    absent.crash()
    leader = await cluster.leader()
    with pytest.raises(UnsupportedFeatureLevel, match=f"node {absent.id} at .* is not connected"):
        await leader.raft.raise_feature_level()
    assert membership(leader).feature_level == 0
    absent.start()
    await absent.raft.ready()
    changed = await absent.raft.raise_feature_level()
    assert changed.feature_level == MAX_FEATURE_LEVEL
    again = await leader.raft.raise_feature_level()
    assert again.index == changed.index
    for node in cluster.running():
        await node.raft.wait(10).applied_index_at_least(changed.index)
        assert membership(node).redacted() == changed.redacted()


@simulated()
async def test_the_level_survives_restarts_and_reaches_new_members(
    cluster: SimulatedCluster,
) -> None:
    leader = await cluster.leader()
    await leader.raft.raise_feature_level()
    await leader.raft.make_snapshot()
    for node in cluster.running():
        node.crash()
        node.start()
    new = await cluster.join()
    for node in (*cluster.running(), new):
        assert membership(node).feature_level == MAX_FEATURE_LEVEL


@simulated()
async def test_nodes_of_an_older_release_are_rejected_after_the_step(
    cluster: SimulatedCluster,
) -> None:
    leader, other = await cluster.leader(), await follower(cluster)
    service = service_of(leader)
    current = service_of(other).handshake(leader.id)
    old = replace(current, max_feature_level=0)
    service.check_handshake(old)
    with pytest.raises(UnsupportedFeatureLevel, match=f"node {other.id} at .* only level 0"):
        await leader.raft.raise_feature_level()
    service.check_handshake(current)
    await leader.raft.raise_feature_level()
    service.check_handshake(current)
    with pytest.raises(PeerRejected, match=r"versions 2 to 2, .* 3 to 3: install raftify 0\.2\.0"):
        service.check_handshake(old)


@simulated()
async def test_nodes_stop_at_an_entry_of_a_newer_release(cluster: SimulatedCluster) -> None:
    """If a node ignored the entry, its membership would differ from that of newer nodes."""
    context = (await cluster.leader()).runtime.context
    command = pb.InternalCommand(set_feature_level=MAX_FEATURE_LEVEL + 1)
    entry = Entry(context=command.SerializeToString())

    def propose() -> None:
        context.raw.propose_batch([entry])

    context.queue.put_call(propose)
    for node in list(cluster.nodes.values())[:2]:
        with pytest.raises(UnsupportedStorageVersion, match="written by a newer release"):
            await node.outcome()


def test_the_handshake_is_accepted_by_release_0_1_0_until_the_level_is_raised() -> None:
    """That release compares the text, and ignores unknown keys."""
    assert dict(peer_metadata(OWN))[PROTOCOL_KEY] == "2"
    assert dict(caller_metadata("c", 1))[PROTOCOL_KEY] == "2"
    raised = replace(OWN, feature_level=1)
    assert dict(peer_metadata(raised))[PROTOCOL_KEY] == "3"
    assert read_handshake(peer_metadata(raised)) == raised


@pytest.mark.parametrize(
    ("lowest", "highest", "accepted"),
    [
        ("2", None, True),
        ("2", "9", True),
        ("3", "9", True),
        ("1", "2", True),
        ("1", None, False),
        ("4", "9", False),
    ],
)
def test_releases_with_a_common_protocol_version_can_communicate(
    lowest: str, highest: str | None, accepted: bool
) -> None:
    versions = {PROTOCOL_KEY: lowest, MAX_PROTOCOL_KEY: highest}
    metadata = [(k, versions.get(k, v)) for k, v in peer_metadata(OWN)]
    given = [(k, v) for k, v in metadata if v is not None]
    if accepted:
        read_handshake(given)
        check_caller(given, replace(OWN, from_id=2))
        return
    for check in (read_handshake, lambda fields: check_caller(fields, OWN)):
        with pytest.raises(
            PeerRejected, match=f"versions {lowest} to {highest or lowest}, .* 2 to 3: install"
        ):
            check(given)


def test_an_old_client_may_call_but_an_old_node_may_not_join() -> None:
    raised, old = replace(OWN, feature_level=1), [(PROTOCOL_KEY, "2")]
    check_caller(old, raised)
    check_caller(caller_metadata("c", 1), raised, joins=True)
    with pytest.raises(JoinRejected, match="install raftify"):
        check_caller(old, raised, joins=True)


def test_a_call_that_a_node_does_not_have_is_sent_to_another_node() -> None:
    assert is_retryable(CallNotImplemented())


@simulated()
async def test_sessions_need_level_1(cluster: SimulatedCluster) -> None:
    leader, session = await cluster.leader(), cluster.client().session()
    with pytest.raises(UnsupportedFeatureLevel, match="sessions need"):
        await session.propose(b"a")
    rejected, result = await leader.raft.propose_many([OPEN_ENTRY, b"a"])
    assert (type(rejected), result) == (UnsupportedFeatureLevel, b"a:1")
    await leader.raft.raise_feature_level()
    assert await session.propose(b"a") == b"a:2"
