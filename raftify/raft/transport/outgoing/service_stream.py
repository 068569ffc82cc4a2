"""The client side of a bidirectional stream to a further gRPC service of a node.

A program can add gRPC methods to the port of its node (`ServiceCalls.services`). The watches of the
coordination service use such a method. `run_stream` connects with the TLS settings and the cluster
identity of an ordinary client, and exchanges messages as bytes. It sends the messages of a queue,
and passes each response to a callback.

The function never returns. When the stream ends, also normally, it closes its connection and raises
an error. It does not reconnect, because only the caller knows where its stream must continue.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import NoReturn

import grpc

from raftify.concurrency.tasks import settle
from raftify.errors import PeerRejected, PeerUnreachable, PermissionDenied
from raftify.raft.config import Config
from raftify.raft.peers import ClusterView
from raftify.raft.transport.connection.cancellation import end_stream
from raftify.raft.transport.connection.channel import Dialer
from raftify.raft.transport.connection.rpc_errors import StreamEnded, describe, write
from raftify.raft.transport.protocol.handshake import caller_metadata

#: The status codes that mean a refusal by the node. Any other code becomes `PeerUnreachable`.
_ERRORS = {
    grpc.StatusCode.UNIMPLEMENTED: PeerRejected,
    grpc.StatusCode.PERMISSION_DENIED: PermissionDenied,
}


async def run_stream(
    address: str,
    config: Config,
    method: str,
    requests: asyncio.Queue[bytes],
    on_response: Callable[[bytes], None],
    *,
    cluster: ClusterView,
    metadata: tuple[tuple[str, str], ...] = (),
) -> NoReturn:
    """Send `requests` on a new connection, and pass on the responses, until the stream fails.

    Cancelling the call closes the connection.

    Args:
        method: "/package.Service/Method".
        requests: the encoded messages to send. The caller can add messages at any time.
        on_response: is called with each encoded message of the node.
        cluster: from `RaftServiceClient.get_cluster_view`. A node of another cluster refuses the
            stream.
        metadata: further gRPC metadata of the call.

    Raises:
        PeerRejected, PermissionDenied: the node does not serve `method` to this caller.
        TransportError: the connection or the stream has ended.
    """

    async def send() -> None:
        await call.initial_metadata()
        with suppress(StreamEnded):
            while True:
                await write(call, await requests.get())

    async def read() -> None:
        async for response in call:
            if dialer.is_revoked():
                break
            # The loop ends by itself after a cancellation. A `break` would leave the response in a
            # reference cycle of gRPC's iterator.
            if not call.cancelled():
                on_response(response)

    identity = caller_metadata(cluster.cluster_id, 0, cluster.membership.cluster_uid)
    dialer = Dialer(address, config)
    kind, reason = None, "it was closed"
    try:
        channel = await dialer.channel(timeout=config.request_timeout)
        call: grpc.aio.StreamStreamCall[bytes, bytes] = channel.stream_stream(method)(
            metadata=identity + metadata
        )
        sending, reading = asyncio.create_task(send()), asyncio.create_task(read())
        try:
            await asyncio.wait((reading,))
            reading.result()
        except grpc.aio.AioRpcError as error:
            kind, reason = _ERRORS.get(error.code()), describe(error)
        finally:
            sending.cancel()  # now, because another cancellation can skip `settle`
            await end_stream(call, reading)
            await settle(sending)
    finally:
        await dialer.close()
    raise (kind or PeerUnreachable)(f"the stream {method} to {address} failed: {reason}")
