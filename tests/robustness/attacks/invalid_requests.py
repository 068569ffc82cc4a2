"""Attacks with well-formed requests that a node must reject because of their content."""

from __future__ import annotations

from collections.abc import Iterator
from random import Random

import grpc
from google.protobuf.message import Message as ProtobufMessage

from raftify.settings.config import Config
from raftify.transport.handshake import caller_metadata
from raftify.wire import eraftpb_pb2 as raftpb
from raftify.wire import raft_service_pb2 as pb
from tests.robustness.attacks.malformed_requests import FAR
from tests.robustness.state_machine import FOR_ANOTHER_CLUSTER
from tests.support.attacks.target import Target

ADD, REMOVE, LEARNER = raftpb.AddNode, raftpb.RemoveNode, raftpb.AddLearnerNode
#: Timeout in milliseconds. A rejection needs no waiting.
_TIMEOUT_MS = 2_000
Request = tuple[str, ProtobufMessage]
#: Status codes of a rejected request. Timeouts and unreachable nodes are not accepted here, because
#: the request may then have been executed, or was never checked.
_WRONG_RECIPIENT = grpc.StatusCode.FAILED_PRECONDITION
_REJECTED = (grpc.StatusCode.INVALID_ARGUMENT, _WRONG_RECIPIENT)


def change(
    *changes: tuple[raftpb.ConfChangeType, int],
    context: bytes = b"",
    transition: raftpb.ConfChangeTransition = raftpb.Auto,
    force: bool = False,
) -> pb.ChangeConfigRequest:
    """Return a membership change request."""
    conf_change = raftpb.ConfChangeV2(transition=transition, context=context)
    for kind, node_id in changes:
        conf_change.changes.add(change_type=kind, node_id=node_id)
    return pb.ChangeConfigRequest(change=conf_change, timeout_ms=_TIMEOUT_MS, force=force)


def bad_changes(target: Target, random: Random) -> Iterator[Request]:
    """Yield changes of id 0, of non-members without an address, and removals of all members."""
    members = [target.node_id, *target.other_members()]
    non_member = random.choice((900_001, FAR, (1 << 64) - 1))
    for force in (False, True):
        yield "ChangeConfig", change((ADD, 0), force=force)
        yield "ChangeConfig", change((ADD, non_member), force=force)
        yield "ChangeConfig", change((LEARNER, non_member), context=b"\xff" * 50, force=force)
        yield "ChangeConfig", change(*((REMOVE, i) for i in members), force=force)
        yield "ChangeConfig", change((ADD, non_member), (REMOVE, members[0]), force=force)
        yield (
            "ChangeConfig",
            change(
                *((ADD, 910_000 + i) for i in range(200)),
                transition=raftpb.Explicit,
                force=force,
            ),
        )


def bad_transfers_and_addresses(target: Target, random: Random) -> Iterator[Request]:
    """Yield transfers to non-members, addresses of non-members, and invalid addresses."""
    for to in (900_001, FAR, (1 << 64) - 1):
        yield "TransferLeader", pb.TransferLeaderRequest(to=to, timeout_ms=_TIMEOUT_MS)
    member = target.other_members()[0]
    for node_id, address in (
        (900_001, "10.0.0.1:1"), (0, "10.0.0.1:1"), (member, ""), (member, "no address"),
        (member, "10.0.0.1:99999"), (member, "x" * 10_000 + ":1"),
    ):  # fmt: skip
        peers = [pb.Peer(node_id=node_id, address=address)]
        yield "SetPeers", pb.SetPeersRequest(peers=peers, timeout_ms=_TIMEOUT_MS)


def bad_proposals(target: Target, random: Random) -> Iterator[Request]:
    """Yield a proposal that exceeds the maximum size."""
    yield (
        "Propose",
        pb.ProposeArgs(msg=bytes(Config().max_proposal_bytes + 1), timeout_ms=_TIMEOUT_MS),
    )


async def impossible_requests(target: Target, random: Random) -> None:
    """Send well-formed requests that cannot be fulfilled."""
    async with target.channel() as channel:
        for make in (bad_changes, bad_transfers_and_addresses, bad_proposals):
            for name, request in make(target, random):
                data = request.SerializeToString()
                code = await target.unary(channel, name, data, target.client_metadata())
                assert code in _REJECTED, (code, name, str(request)[:200])


def good_requests(target: Target) -> Iterator[Request]:
    """Yield requests that the node would accept if they were addressed to it."""
    yield "Propose", pb.ProposeArgs(msg=FOR_ANOTHER_CLUSTER, timeout_ms=_TIMEOUT_MS)
    yield "ChangeConfig", change((REMOVE, target.other_members()[0]))
    yield "BlockMachines", pb.BlockMachinesRequest(machines=pb.MachineNames(names=["a"]))
    yield "LeaveJoint", pb.Empty()
    moved = pb.Peer(node_id=target.other_members()[0], address="10.0.0.1:1")
    yield "SetPeers", pb.SetPeersRequest(peers=[moved], timeout_ms=_TIMEOUT_MS)
    yield "TransferLeader", pb.TransferLeaderRequest(timeout_ms=_TIMEOUT_MS)


async def requests_for_another_cluster(target: Target, random: Random) -> None:
    """Send valid requests that are addressed to another cluster, node or cluster UID."""
    for metadata in (
        caller_metadata("another-cluster", target.node_id),
        caller_metadata(target.cluster_id, target.node_id + 1),
        caller_metadata(target.cluster_id, FAR),
        caller_metadata(target.cluster_id, target.node_id, "another-cluster_uid"),
    ):
        async with target.channel() as channel:
            for name, request in good_requests(target):
                code = await target.unary(channel, name, request.SerializeToString(), metadata)
                assert code is _WRONG_RECIPIENT, (code, name, metadata)
            item = pb.ProposeItem(request_id=1, data=FOR_ANOTHER_CLUSTER, timeout_ms=_TIMEOUT_MS)
            batch = pb.ProposeBatch(items=[item]).SerializeToString()
            code = await target.stream_all(channel, "ProposeStream", metadata, [batch])
            assert code is _WRONG_RECIPIENT, (code, metadata)


INVALID_REQUESTS = (impossible_requests, requests_for_another_cluster)
