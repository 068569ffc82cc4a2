"""A node refuses callers of another feature level, and stops at an entry that it does not know.

Decision "Old data, no old members" has the rules.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace

import grpc
import pytest

from raftify.core.raw_node import RawNode
from raftify.core.types import Entry
from raftify.errors import (
    DeadlineExceeded,
    PeerRejected,
    StorageError,
    is_retryable,
)
from raftify.node.shared.queue import ReadyLoopQueue
from raftify.settings.peers import MAX_FEATURE_LEVEL, MIN_FEATURE_LEVEL
from raftify.testing.simulation import SimulatedCluster
from raftify.transport.connection.rpc_errors import error_of_call
from raftify.transport.handshake import check_caller, peer_metadata, read_handshake
from raftify.transport.interface import Handshake
from tests.node.rejections import service_of
from tests.support.inspection import inside
from tests.support.simulation import follower, simulated

OWN = Handshake("c", 1, 2)
#: Field 1000 with the value 1. No release has this command.
UNKNOWN_COMMAND = b"\xc0\x3e\x01"


@simulated()
async def test_nodes_stop_at_an_entry_of_a_newer_release(cluster: SimulatedCluster) -> None:
    """If a node ignored the entry, its membership would differ from that of newer nodes."""
    queue = inside(await cluster.leader()).part(ReadyLoopQueue)
    entry = Entry(context=UNKNOWN_COMMAND)

    def propose(raw: RawNode) -> None:
        raw.propose_batch([entry])

    queue.put_call(propose)
    await asyncio.sleep(10)  # the followers first need a new leader that commits the entry
    for node in list(cluster.nodes.values())[:2]:
        assert not node.running
        with pytest.raises(StorageError, match="written by a newer release"):
            await node.outcome()


@pytest.mark.parametrize(
    ("lowest", "highest", "advice"),
    [
        (3, 3, ""),
        (3, 9, ""),
        (1, 1, "raftify 0.5.0 or newer on the caller"),
        (2, 2, "raftify 0.5.0 or newer on the caller"),
        (4, 9, "a newer release of raftify on this node"),
    ],
)
def test_releases_with_a_common_level_can_communicate(
    lowest: int, highest: int, advice: str
) -> None:
    handshake = replace(OWN, feature_level=lowest, max_feature_level=highest)
    given = peer_metadata(handshake)
    if not advice:
        try:
            assert read_handshake(given) == handshake
            check_caller(given, replace(OWN, from_id=2))
        except PeerRejected as error:
            pytest.fail(f"the releases have a common level, but {error}")
        return
    message = f"levels {lowest} to {highest}, this node 3 to 3: install {advice}"
    for check in (read_handshake, lambda fields: check_caller(fields, OWN)):
        with pytest.raises(PeerRejected, match=message):
            check(given)


@pytest.mark.parametrize("level", [MIN_FEATURE_LEVEL - 1, MAX_FEATURE_LEVEL + 1])
@simulated()
async def test_a_member_of_another_level_is_refused(
    cluster: SimulatedCluster, monkeypatch: pytest.MonkeyPatch, level: int
) -> None:
    """The other members continue without it."""
    leader, other = await cluster.leader(), await follower(cluster)
    service = service_of(other)
    current = service.handshake
    monkeypatch.setattr(
        service,
        "handshake",
        lambda *to: replace(current(*to), feature_level=level, max_feature_level=level),
    )
    await asyncio.sleep(1)
    assert await leader.raft.propose(b"a") == b"a:1"
    with pytest.raises(DeadlineExceeded):
        await leader.raft.admin.wait_for_member(other.id, timeout=5)
    monkeypatch.undo()
    await leader.raft.admin.wait_for_member(other.id, timeout=60)


def test_a_call_that_a_node_does_not_have_is_sent_to_another_node() -> None:
    metadata = grpc.aio.Metadata()
    answer = grpc.aio.AioRpcError(grpc.StatusCode.UNIMPLEMENTED, metadata, metadata)
    assert is_retryable(error_of_call(answer, "n:1", is_mutation=True))
