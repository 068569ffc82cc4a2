"""The handshake in gRPC metadata, and the validation of received Raft messages.

An address does not identify a node. After a mistake in a configuration, or a reused IP address, a
call can reach another node or another cluster. A Raft message from there could depose a leader or
overwrite a log. So a node that sends Raft messages or a snapshot begins with a `Handshake`: the
cluster, the ids of both ends, two proofs, and the caller's feature levels and address. A member
that forwards a call omits only the address. A client sends only the fields that it knows, and the
receiver checks only those.

A *store id* is a random secret that is created with the data directory of a node. The membership
contains the store ids, so only the members know them. Each of the two proofs is an HMAC whose key
is a store id. For example, node 2 calls node 1. `sender_proof` uses the store id of node 2, and
node 1 compares it with its membership. If node 2 has just joined, node 1 may not know that store id
yet. So node 2 also sends `receiver_proof`, which uses the store id of node 1. A third proof,
`rejection_proof`, shows that a rejection comes from a member.

`sender_proof` and `receiver_proof` cover both node ids. So a non-member that has seen a proof for
node 1 cannot replay it at node 3. The proofs do not protect against a member, because a member
knows the store ids and can compute each proof.

This module writes and reads the metadata, computes the proofs, and checks the feature levels and
the target of a client's call. `node/calls/from_peers.py` checks the cluster and the target node in
the handshake of a peer, and decides whether to believe the proofs. The metadata also says whether a
call may be forwarded to the leader (`wants_forwarding`), and how large a message may be
(`negotiated_message_bytes`).

Invariants, after `check_messages` or `check_snapshot` has passed:

- Each message is from the node of the handshake, and for this node.
- No message has a type that a node sends only to itself.
- A snapshot message comes only with InstallSnapshot, which also carries its file.
"""

from __future__ import annotations

import hmac
from collections.abc import Iterable, Sequence
from functools import lru_cache
from typing import Final
from urllib.parse import quote, unquote

import grpc

from raftify.core.types import INVALID_ID, LOCAL_MESSAGE_TYPES, Message, MessageType
from raftify.errors import (
    ConfigError,
    MalformedMessage,
    NodeRemoved,
    PeerRejected,
    StepLocalMessage,
)
from raftify.settings.peers import (
    FEATURE_LEVEL_RELEASES,
    MAX_FEATURE_LEVEL,
    MIN_FEATURE_LEVEL,
    reachable_address,
)
from raftify.transport.interface import Handshake, check_cluster_uid

Metadata = tuple[tuple[str, str | bytes], ...]
ReceivedMetadata = Iterable[tuple[str, str | bytes]] | None

CLUSTER_KEY: Final = "raftify-cluster"
FROM_KEY: Final = "raftify-from"
SENDER_PROOF_KEY: Final = "raftify-sender-proof"
RECEIVER_PROOF_KEY: Final = "raftify-receiver-proof"
TO_KEY: Final = "raftify-to"
ADDRESS_KEY: Final = "raftify-address"
#: The cluster's unique id (`Membership.cluster_uid`). Empty or missing until the caller knows it.
CLUSTER_UID_KEY: Final = "raftify-cluster-uid"
#: "no" if a client looks for the leader itself. See `RemoteNode.bind`.
FORWARD_KEY: Final = "raftify-forward"
#: The lowest and the highest feature level with which the caller communicates (decision
#: "Old data, no old members").
PROTOCOL_KEY: Final = "raftify-protocol"
MAX_PROTOCOL_KEY: Final = "raftify-protocol-max"
#: In the initial metadata of the response: the id of the node that accepted the handshake.
ACCEPTED_KEY: Final = "raftify-accepted-by"
#: The largest message that the sender of the metadata accepts (`Config.max_message_bytes`). It
#: is in the initial metadata of a response, and in the request of a stream of proposals or queries.
LIMIT_KEY: Final = "raftify-max-message-bytes"
#: In the trailing metadata of a stream of proposals or queries: the id of the last item that the
#: node has read, or 0. The later items had no effect.
LAST_REQUEST_KEY: Final = "raftify-last-request-id"

#: Longer proofs are cut. A node stores the first proof of a member whose store id is not in the
#: membership yet, so the caller must not choose the size.
_MAX_PROOF_LENGTH: Final = 256

_NOT_IN_A_BATCH: Final = LOCAL_MESSAGE_TYPES | {MessageType.SNAPSHOT}


def sender_proof(store_id: str, from_id: int, to_id: int) -> str:
    """Return the proof for node `to_id` that node `from_id` has the store `store_id`."""
    return _proof(store_id, f"sender {from_id} {to_id}")


def receiver_proof(store_id: str, from_id: int, to_id: int) -> str:
    """Return the proof that node `from_id` knows `store_id`, the store id of node `to_id`."""
    return _proof(store_id, f"receiver {from_id} {to_id}")


def rejection_proof(key: str, error: PeerRejected, handshake: Handshake) -> str:
    """Return the proof that a node has answered `handshake` with `error`.

    Some rejections stop the caller, such as NodeRemoved. So the caller must know that a member has
    sent them. The proof covers the caller's id and `sender_proof`. An attacker therefore cannot
    obtain a rejection for a forged handshake, and pass it on to the real node.

    Args:
        key: the `sender_proof` that the rejecting node would send to the caller.
    """
    is_acked = isinstance(error, NodeRemoved) and error.acked_by_quorum
    caller = f"{handshake.from_id} {handshake.sender_proof}"
    return _proof(key, f"rejection {type(error).__name__} {is_acked} {caller}")


def is_same_secret(shown: str, secret: str) -> bool:
    """Return True if `shown` equals `secret` and is not empty.

    The comparison takes constant time, so that its duration does not reveal the secret.
    """
    return bool(shown) and hmac.compare_digest(shown.encode(), secret.encode())


@lru_cache(maxsize=256)  # each forwarded call has a proof
def _proof(store_id: str, statement: str) -> str:
    return hmac.digest(store_id.encode(), statement.encode(), "sha256").hex() if store_id else ""


def _identity_metadata(handshake: Handshake) -> Metadata:
    fields = (
        (FROM_KEY, str(handshake.from_id)),
        (SENDER_PROOF_KEY, handshake.sender_proof),
        (RECEIVER_PROOF_KEY, handshake.receiver_proof),
    )
    return tuple((key, value) for key, value in fields if value)


def peer_metadata(handshake: Handshake) -> Metadata:
    """Return the metadata of a call to a peer."""
    return (
        *_protocol_metadata(handshake.feature_level, handshake.max_feature_level),
        (CLUSTER_KEY, quote(handshake.cluster_id)),
        *_identity_metadata(handshake),
        (TO_KEY, str(handshake.to_id)),
        (ADDRESS_KEY, quote(handshake.from_address)),
        (CLUSTER_UID_KEY, quote(handshake.cluster_uid)),
    )


def caller_metadata(
    cluster_id: str,
    to_id: int,
    cluster_uid: str = "",
    caller: Handshake | None = None,
    *,
    forward: bool = True,
) -> Metadata:
    """Return the metadata of a client call. The receiver does not check missing fields.

    Args:
        caller: the handshake of the calling node, if the caller is a node.
        forward: see `RemoteNode.bind`.
    """
    metadata = _protocol_metadata(MIN_FEATURE_LEVEL, MAX_FEATURE_LEVEL)
    if cluster_id:
        metadata += ((CLUSTER_KEY, quote(cluster_id)),)
    if to_id != INVALID_ID:
        metadata += ((TO_KEY, str(to_id)),)
    if cluster_uid:
        metadata += ((CLUSTER_UID_KEY, quote(cluster_uid)),)
    if caller is not None:
        metadata += _identity_metadata(caller)
    if not forward:
        metadata += ((FORWARD_KEY, "no"),)
    return metadata


def wants_forwarding(metadata: ReceivedMetadata) -> bool:
    """Return True if a member that does not lead must forward this call to the leader.

    Calls of nodes are never forwarded, so two nodes cannot forward a call to each other forever.
    Other calls are forwarded unless they say "no", because a generated stub sends no metadata.
    """
    fields = _text_fields(metadata)
    return FROM_KEY not in fields and fields.get(FORWARD_KEY) != "no"


def read_handshake(metadata: ReceivedMetadata) -> Handshake:
    """Return the handshake in the metadata of a peer's call.

    Raises:
        PeerRejected: the handshake is incomplete, or the caller supports no feature level that
            this release supports.
    """
    fields = _text_fields(metadata)
    feature_level, max_feature_level = _feature_levels(fields)
    _check_feature_levels(feature_level, max_feature_level)
    missing = [k for k in (CLUSTER_KEY, FROM_KEY, TO_KEY) if k not in fields]
    if missing:
        raise PeerRejected(f"the handshake is incomplete: {', '.join(missing)} is missing")
    from_id = _number(fields, FROM_KEY)
    if from_id == INVALID_ID:
        raise PeerRejected("the caller's node id is 0, which is not a valid id")
    try:
        address = unquote(fields.get(ADDRESS_KEY, ""))
        address = address and reachable_address("the address", address)
    except ConfigError as error:
        raise PeerRejected(f"the address of the caller is invalid: {error}") from error
    return Handshake(
        cluster_id=unquote(fields[CLUSTER_KEY]),
        from_id=from_id,
        to_id=_number(fields, TO_KEY),
        from_address=address,
        cluster_uid=unquote(fields.get(CLUSTER_UID_KEY, "")),
        feature_level=feature_level,
        max_feature_level=max_feature_level,
        sender_proof=fields.get(SENDER_PROOF_KEY, "")[:_MAX_PROOF_LENGTH],
        receiver_proof=fields.get(RECEIVER_PROOF_KEY, "")[:_MAX_PROOF_LENGTH],
    )


def is_accepted(answer: grpc.aio.Metadata) -> bool:
    """Return True if the initial metadata of a response accepts the handshake."""
    return answer.get(ACCEPTED_KEY) is not None


def negotiated_message_bytes(metadata: ReceivedMetadata, own: int) -> int:
    """Return the size of the largest message that both ends accept; `own` is this end's limit."""
    fields = _text_fields(metadata).get(LIMIT_KEY, "")
    if fields.isascii() and fields.isdigit() and 0 < len(fields) < 20:
        return min(int(fields), own)
    return own


def check_caller(metadata: ReceivedMetadata, own: Handshake) -> None:
    """Check the cluster and the node that a client call is meant for, if it names them.

    Args:
        own: the handshake of this node.

    Raises:
        PeerRejected: the call is for another cluster or node, or the caller supports no feature
            level that this release supports.
    """
    fields = _text_fields(metadata)
    if PROTOCOL_KEY in fields:
        _check_feature_levels(*_feature_levels(fields))
    cluster_id = unquote(fields.get(CLUSTER_KEY, ""))
    if cluster_id and cluster_id != own.cluster_id:
        raise PeerRejected(
            f"this node belongs to cluster {own.cluster_id!r}, but the call is for cluster "
            f"{cluster_id!r}: check the address"
        )
    check_cluster_uid(unquote(fields.get(CLUSTER_UID_KEY, "")), own.cluster_uid, own.cluster_id)
    to_id = _number(fields, TO_KEY) if TO_KEY in fields else INVALID_ID
    if to_id not in (INVALID_ID, own.from_id):
        raise PeerRejected(
            f"this is node {own.from_id}, but the call is for node {to_id}: check the address"
        )


def handshake_of_call(metadata: ReceivedMetadata) -> Handshake | None:
    """Return the handshake of a caller that claims to be a member; None for other callers.

    A caller claims to be a member if it sends both its node id and the id of the receiver. A
    joining node does not send the id of the receiver, so the result for its calls is None.

    Raises:
        PeerRejected: see `read_handshake`.
    """
    fields = _text_fields(metadata)
    return read_handshake(metadata) if FROM_KEY in fields and TO_KEY in fields else None


def _text_fields(metadata: ReceivedMetadata) -> dict[str, str]:
    pairs = metadata if metadata is not None else ()
    return {key: value for key, value in pairs if isinstance(value, str)}


def _protocol_metadata(lowest: int, highest: int) -> Metadata:
    return ((PROTOCOL_KEY, str(lowest)), (MAX_PROTOCOL_KEY, str(highest)))


def _feature_levels(fields: dict[str, str]) -> tuple[int, int]:
    """Return the lowest and the highest feature level with which the caller communicates."""
    return _number(fields, PROTOCOL_KEY), _number(fields, MAX_PROTOCOL_KEY)


def _check_feature_levels(lowest: int, highest: int) -> None:
    """Check that the caller and this node have a feature level in common.

    Args:
        lowest: the lowest level with which the caller communicates.
        highest: the highest level that the caller's release supports.

    Raises:
        PeerRejected: there is no common level. The message names the levels of both ends.
    """
    if lowest <= MAX_FEATURE_LEVEL and highest >= MIN_FEATURE_LEVEL:
        return
    advice = (
        f"install raftify {FEATURE_LEVEL_RELEASES[MIN_FEATURE_LEVEL]} or newer on the caller"
        if highest < MIN_FEATURE_LEVEL
        else "install a newer release of raftify on this node"
    )
    raise PeerRejected(
        f"the caller supports the feature levels {lowest} to {highest}, this node "
        f"{MIN_FEATURE_LEVEL} to {MAX_FEATURE_LEVEL}: {advice}. All members and Python clients "
        "need it"
    )


def _number(fields: dict[str, str], key: str) -> int:
    """Return the field `key` as an unsigned 64-bit number, or raise PeerRejected."""
    if key not in fields:
        raise PeerRejected(f"the handshake is incomplete: {key} is missing")
    text = fields[key]
    if not (text.isascii() and text.isdigit()) or int(text[:20]) >= 1 << 64 or len(text) > 20:
        raise PeerRejected(f"{key} is {text[:40]!r}, which is not a valid number")
    return int(text)


def check_messages(messages: Sequence[Message], handshake: Handshake, *, to_id: int) -> None:
    """Check the sender, the receiver and the type of a batch of messages from a peer.

    Raises:
        MalformedMessage: a message has another sender or receiver, or is a snapshot without a file.
        StepLocalMessage: a message has a local type.
    """
    from_id = handshake.from_id
    for message in messages:
        if message.from_ != from_id or message.to != to_id:
            raise MalformedMessage(
                f"node {from_id} sent node {to_id} a {message.msg_type.name} from node "
                f"{message.from_} to node {message.to}"
            )
        if message.msg_type in _NOT_IN_A_BATCH:
            if message.msg_type is MessageType.SNAPSHOT:
                raise MalformedMessage(
                    "received a snapshot without its file; snapshots are sent with InstallSnapshot"
                )
            raise StepLocalMessage(
                f"received a {message.msg_type.name} message, which a node sends only to itself"
            )


def check_snapshot(message: Message, handshake: Handshake, *, to_id: int) -> None:
    """Raise MalformedMessage unless `message` is a snapshot from this peer to this node."""
    if (
        message.msg_type is not MessageType.SNAPSHOT
        or message.snapshot is None
        or message.snapshot.is_empty()
        or (message.from_, message.to) != (handshake.from_id, to_id)
    ):
        raise MalformedMessage(
            f"node {handshake.from_id} started a snapshot for node {to_id} with a "
            f"{message.msg_type.name} message from node {message.from_} to node {message.to}"
        )
