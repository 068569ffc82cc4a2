"""The attacked node, and how attacks connect to it."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from random import Random

import grpc

from raftify.core.types import ConfChangeSingle, ConfChangeType, ConfChangeV2
from raftify.settings.config import Config
from raftify.settings.peers import Membership, Peer
from raftify.settings.tls import TlsConfig
from raftify.transport import connect
from raftify.transport.connection.rpc_errors import StreamEnded, final_status, write
from raftify.transport.connection.tls import channel_credentials
from raftify.transport.handshake import (
    Metadata,
    caller_metadata,
    is_accepted,
    peer_metadata,
    receiver_proof,
    sender_proof,
)
from raftify.transport.interface import Handshake
from raftify.wire.records import encode_peers

#: Timeout for the calls of an attack, in seconds. Some calls would never end.
CALL_SECONDS = 20.0
SERVICE = "/raftify.RaftService/"
OPTIONS = (
    ("grpc.max_send_message_length", -1),
    ("grpc.max_receive_message_length", -1),
    ("grpc.max_metadata_size", 1 << 24),
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.enable_retries", 0),
)
#: Learners without a process, which `attacked_cluster` adds. Attacks use their identity, because a
#: node does not decode the messages of other callers.
LEARNER_IDS, LEARNER_STORE_ID = (4, 5, 6, 7), "store-of-a-learner"
NON_MEMBER_ID = 900_001

Call = grpc.aio.StreamUnaryCall[bytes, bytes]
Attack = Callable[["Target", Random], Awaitable[None]]


def adding(*learners: Peer) -> ConfChangeV2:
    """Return the change that adds `learners` with their store ids."""
    singles = (ConfChangeSingle(ConfChangeType.ADD_LEARNER_NODE, p.node_id) for p in learners)
    return ConfChangeV2(changes=tuple(singles), context=encode_peers(learners))


@dataclass(frozen=True)
class Target:
    """One node, with the information that it gives to every caller.

    Args:
        hold: for how many seconds attacks keep connections and calls open.
        tls: the certificate of the caller.
    """

    address: str
    node_id: int
    cluster_id: str
    membership: Membership = field(default_factory=Membership)
    hold: float = 2.0
    tls: TlsConfig | None = None

    @classmethod
    async def look_up(cls, address: str, hold: float = 2.0, tls: TlsConfig | None = None) -> Target:
        # A `RaftServiceClient` might use another node.
        remote = connect(address, Config(tls=tls))
        try:
            view = await remote.get_peers(timeout=30)
        finally:
            await remote.close()
        return cls(address, view.node_id, view.cluster_id, view.membership, hold, tls)

    def other_members(self) -> list[int]:
        return [i for i in self.membership.conf_state.voters if i != self.node_id]

    def non_member_handshake(self) -> Metadata:
        return self.handshake(NON_MEMBER_ID, "other-store")

    def learner_handshake(self, node_id: int = LEARNER_IDS[0]) -> Metadata:
        return self.handshake(node_id, LEARNER_STORE_ID)

    def client_metadata(self) -> Metadata:
        """Return the metadata with which a client addresses this cluster and node."""
        return caller_metadata(self.cluster_id, self.node_id)

    def handshake(
        self,
        from_id: int,
        store_id: str,
        *,
        cluster_uid: str | None = None,
        receiver_store_id: str = "",
        address: str = "",
    ) -> Metadata:
        """Return the handshake of node `from_id`, with the proofs of the given store ids."""
        return peer_metadata(
            Handshake(
                self.cluster_id,
                from_id,
                self.node_id,
                from_address=address,
                sender_proof=sender_proof(store_id, from_id, self.node_id),
                receiver_proof=receiver_proof(receiver_store_id, from_id, self.node_id),
                cluster_uid=self.membership.cluster_uid if cluster_uid is None else cluster_uid,
            )
        )

    @asynccontextmanager
    async def channel(self) -> AsyncIterator[grpc.aio.Channel]:
        """Open a separate connection."""
        if self.tls is None:
            channel = grpc.aio.insecure_channel(self.address, OPTIONS)
        else:
            options = (*OPTIONS, ("grpc.ssl_target_name_override", self.tls.server_name_override))
            channel = grpc.aio.secure_channel(self.address, channel_credentials(self.tls), options)
        async with channel:
            yield channel

    async def unary(
        self, channel: grpc.aio.Channel, method: str, request: bytes, metadata: Metadata = ()
    ) -> grpc.StatusCode:
        """Make a unary call and return its status code."""
        call: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes]
        call = channel.unary_unary(SERVICE + method)
        return await call(request, metadata=metadata, timeout=CALL_SECONDS).code()

    def stream(self, channel: grpc.aio.Channel, method: str, metadata: Metadata = ()) -> Call:
        call: grpc.aio.StreamUnaryMultiCallable[bytes, bytes]
        call = channel.stream_unary(SERVICE + method)
        # An attack that keeps a call open checks that the node ends it, so the timeout is longer.
        return call(metadata=metadata, timeout=max(CALL_SECONDS, 2 * self.hold))

    async def stream_all(
        self, channel: grpc.aio.Channel, method: str, metadata: Metadata, chunks: list[bytes]
    ) -> grpc.StatusCode:
        """Make a call with the requests `chunks` and return its status code."""
        error = await send_all(self.stream(channel, method, metadata), chunks)
        return grpc.StatusCode.OK if error is None else error.code()


async def send_all(call: Call, chunks: list[bytes]) -> grpc.aio.AioRpcError | None:
    """Send `chunks` if the node accepts the stream, and end it. Return its error, if any."""
    try:
        if is_accepted(await call.initial_metadata()):
            for chunk in chunks:
                await write(call, chunk)
        await call.done_writing()
    except (StreamEnded, grpc.aio.AioRpcError, grpc.aio.InternalError):
        pass
    return await final_status(call)
