"""A caller that speaks the protocol with any certificate, node id and store id.

The result of a call is the class of its typed error, or else its gRPC status code.
"""

from __future__ import annotations

import zlib
from collections import Counter
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace

import grpc
from google.protobuf.message import Message as ProtobufMessage

from raftify.core.types import Message, MessageType, Snapshot, SnapshotMetadata
from raftify.errors import NodeRemoved, RaftifyError
from raftify.settings.peers import Peer
from raftify.settings.tls import TlsConfig
from raftify.transport.connection.rpc_errors import (
    RpcContext,
    call_status,
    final_status,
    typed_error_in,
)
from raftify.transport.connection.tls import server_credentials
from raftify.transport.handshake import (
    Metadata,
    is_accepted,
    read_handshake,
    rejection_proof,
    sender_proof,
)
from raftify.wire import codec
from raftify.wire import raft_service_pb2 as pb
from raftify.wire.framing import first_chunk, pack_batch
from raftify.wire.records import SnapshotDescriptor
from tests.support.attacks.target import CALL_SECONDS, SERVICE, Call, Target, adding, send_all

Result = type[RaftifyError] | grpc.StatusCode
OK = grpc.StatusCode.OK
#: Attacks put this text into entries, snapshots, addresses and errors.
FORGED = "forged"


async def result_of(call: grpc.aio.Call) -> Result:
    """Wait for the end of `call`."""
    error = await final_status(call)
    typed = error and typed_error_in(error)
    return type(typed) if typed else await call.code()


@dataclass(frozen=True)
class Attacker:
    """The certificate of a caller, the node that it claims to be, and the store ids it knows."""

    tls: TlsConfig | None
    peer: Peer
    store_ids: Mapping[int, str] = field(default_factory=dict)

    def claiming(self, node_id: int) -> Attacker:
        """Return the same caller under another id, with the store id of that node if known."""
        store_id = self.store_ids.get(node_id, self.peer.store_id)
        return replace(self, peer=replace(self.peer, node_id=node_id, store_id=store_id))

    def at(self, address: str) -> Attacker:
        return replace(self, peer=replace(self.peer, address=address))

    @asynccontextmanager
    async def connect(self, target: Target) -> AsyncIterator[Connection]:
        known, peer = self.store_ids.get(target.node_id, "guessed"), self.peer
        handshake = target.handshake(
            peer.node_id, peer.store_id, receiver_store_id=known, address=peer.address
        )
        async with replace(target, tls=self.tls).channel() as channel:
            yield Connection(target, channel, peer.node_id, handshake)

    @asynccontextmanager
    async def answer_removed(self) -> AsyncIterator[Counter[int]]:
        """Answer all streams to this node's address with NodeRemoved. Yield their number by id."""
        callers: Counter[int] = Counter()

        async def reject(_requests: object, context: RpcContext) -> None:
            handshake = read_handshake(context.invocation_metadata())
            callers[handshake.from_id] += 1
            error = NodeRemoved(f"{FORGED}: delete your data", acked_by_quorum=True)
            key = sender_proof(self.peer.store_id, handshake.to_id, handshake.from_id)
            error.proof = rejection_proof(key, error, handshake)
            await context.abort(*call_status(error))

        methods: dict[str, grpc.RpcMethodHandler[bytes, bytes]]
        methods = {"Messages": grpc.stream_unary_rpc_method_handler(reject)}
        server = grpc.aio.server(
            handlers=[grpc.method_handlers_generic_handler(SERVICE.strip("/"), methods)]
        )
        if self.tls is None:
            server.add_insecure_port(self.peer.address)
        else:
            credentials = server_credentials(self.tls)  # gRPC keeps no reference
            server.add_secure_port(self.peer.address, credentials)
        await server.start()
        try:
            yield callers
        finally:
            await server.stop(0.1)


@dataclass
class Connection:
    """The calls of an attacker to one node. With `as_node`, a call has the node's handshake."""

    target: Target
    channel: grpc.aio.Channel
    node_id: int
    handshake: Metadata
    #: The response of the last unary call, with its metadata and its error.
    received: str = ""

    async def call(
        self, name: str, request: ProtobufMessage | bytes = b"", *, as_node: bool = False
    ) -> Result:
        data = request if isinstance(request, bytes) else request.SerializeToString()
        method: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes]
        method = self.channel.unary_unary(SERVICE + name)
        call = method(data, metadata=self.handshake if as_node else (), timeout=CALL_SECONDS)
        result = await result_of(call)
        metadata = (await call.initial_metadata(), await call.trailing_metadata())
        self.received = repr((metadata, await call if result is OK else await call.details()))
        return result

    async def open(self, name: str, *, as_node: bool = False) -> Call:
        """Open a stream, which the node must accept."""
        call = self.target.stream(self.channel, name, self.handshake if as_node else ())
        assert is_accepted(await call.initial_metadata()), await call.details()
        return call

    async def stream(self, name: str, *chunks: bytes) -> Result:
        call = self.target.stream(self.channel, name, self.handshake)
        await send_all(call, list(chunks))
        return await result_of(call)

    async def add(self, learner: Peer) -> Result:
        change = codec.conf_change_to_wire(adding(learner))
        return await self.call("ChangeConfig", pb.ChangeConfigRequest(change=change))

    def message(self, msg_type: MessageType, term: int) -> Message:
        return Message(msg_type, to=self.target.node_id, from_=self.node_id, term=term)

    async def stream_term(self, term: int) -> Result:
        batch = [self.message(kind, term) for kind in (MessageType.HEARTBEAT, MessageType.APPEND)]
        return await self.stream("Messages", pack_batch(batch))

    async def call_as_member(self, *, as_node: bool = True) -> Result:
        """Make a unary call that only a member may make."""
        request = pb.SnapshotTurnRequest(node_id=self.node_id)
        return await self.call("SnapshotTurn", request, as_node=as_node)

    async def send_snapshot(self, term: int) -> Result:
        """Send a valid snapshot whose state has only the name FORGED."""
        data, membership = f'[[], {{"{FORGED}": 1}}]'.encode(), self.target.membership
        descriptor = SnapshotDescriptor("f" * 16, len(data), zlib.crc32(data), membership)
        metadata = SnapshotMetadata(conf_state=membership.conf_state, index=1 << 40, term=term)
        message = self.message(MessageType.SNAPSHOT, term)
        message.snapshot = Snapshot(descriptor.encode(), metadata)
        chunks = (first_chunk(message), pb.SnapshotChunk(data=data, crc32=descriptor.crc32))
        return await self.stream("InstallSnapshot", *(c.SerializeToString() for c in chunks))
