"""A transport within one process, for tests of a whole cluster without sockets.

Each direction between two nodes can be cut. Messages arrive in order, and are lost only where the
network is cut.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from raftify.callers import Caller
from raftify.config import Config
from raftify.core.types import Message, MessageType
from raftify.errors import AddressInUse, NodeStopped, PeerRejected, PeerUnreachable, RaftifyError
from raftify.peers import Peer
from raftify.transport.interface import (
    NodeApi,
    PeerApi,
    RemoteNode,
    Transport,
    check_cluster_uid,
)
from raftify.transport.outgoing.remote_node import RpcClient
from raftify.transport.protocol.rpcs import A, Q, Rpc
from raftify.wire.codec import message_from_wire, message_to_wire


class MemoryRemote(RpcClient):
    """A connection to a node of the same network.

    `find_service` returns the node's service, or raises PeerUnreachable. Unless called with
    `any_cluster=True`, it raises PeerRejected if the node belongs to another cluster.
    """

    def __init__(self, find_service: Callable[..., PeerApi]) -> None:
        self._find_service = find_service

    @property
    def applied_index(self) -> int:
        try:
            return self._find_service().api.applied_index
        except RaftifyError:
            return 0  # the connection was cut after the response

    def propose(self, data: bytes, *, timeout: float) -> asyncio.Future[bytes]:
        return self._start(lambda node: node.propose(data, timeout=timeout))

    def request(
        self, data: bytes, *, timeout: float, caller: Caller | None = None
    ) -> asyncio.Future[bytes]:
        return self._start(lambda node: node.request(data, timeout=timeout, caller=caller))

    def _start(self, call: Callable[[NodeApi], asyncio.Future[bytes]]) -> asyncio.Future[bytes]:
        try:
            return call(self._find_service().api)
        except RaftifyError as error:
            future: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
            future.set_exception(error)
            return future

    async def _send(self, rpc: Rpc[Q, A], request: Q, timeout: float) -> A:
        return await rpc.serve(
            self._find_service(any_cluster=rpc.any_cluster).api, request, Config(), timeout
        )

    def bind(self, cluster_id: str, cluster_uid: str, *, forward: bool) -> None:
        """Do nothing: only nodes use this connection, and they check the cluster themselves."""

    async def close(self) -> None:
        """Do nothing: there is no connection."""


#: Size in bytes of the pieces in which a snapshot is copied.
_CHUNK_SIZE: Final = 1 << 16


class MemoryNetwork:
    """Connects the `MemoryTransport` objects of a cluster."""

    def __init__(self) -> None:
        self.listening: dict[str, MemoryTransport] = {}
        self._cut: set[tuple[str, str]] = set()

    def transport(self, address: str) -> MemoryTransport:
        """Return a new transport that will listen on `address`."""
        return MemoryTransport(address, self)

    def cut(self, source: str, target: str) -> None:
        """Drop all messages from `source` to `target`. The other direction is not affected."""
        self._cut.add((source, target))

    def isolate(self, address: str) -> None:
        """Cut both directions between `address` and all other nodes."""
        for other in self.listening:
            if other != address:
                self._cut |= {(address, other), (other, address)}

    def heal(self) -> None:
        """Restore all connections."""
        self._cut.clear()

    def find_service(self, source: str, target: str) -> PeerApi:
        """Return the service of the node that listens at `target`.

        Raises:
            PeerUnreachable: there is none, or one of the two directions is cut.
        """
        cut = {(source, target), (target, source)} & self._cut
        receiver = self.listening.get(target)
        if cut or receiver is None or receiver.service is None:
            raise PeerUnreachable(f"{target} cannot be reached from {source}")
        return receiver.service

    def is_cut(self, source: str, target: str) -> bool:
        return (source, target) in self._cut


class MemoryTransport(Transport):
    """The transport of one node in a `MemoryNetwork`."""

    def __init__(self, address: str, network: MemoryNetwork) -> None:
        self.address = address
        self.service: PeerApi | None = None
        self._network = network
        self._peers: dict[int, str] = {}
        self._queues: dict[int, asyncio.Queue[Message]] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    async def start(self, service: PeerApi) -> None:
        if self.address in self._network.listening:
            raise AddressInUse(f"another node of this network uses {self.address}")
        self.service = service
        self._network.listening[self.address] = self

    def update_peers(self, peers: Mapping[int, Peer]) -> None:
        own = self.service.handshake().from_id if self.service is not None else 0
        self._peers = {i: peer.address for i, peer in peers.items() if i != own}

    def send(self, messages: Sequence[Message]) -> None:
        for message in messages:
            if message.to not in self._peers:
                self._report_loss(message)
                continue
            queue = self._queues.get(message.to)
            if queue is None:
                queue = self._queues[message.to] = asyncio.Queue()
                task = asyncio.create_task(self._send_queued(message.to, queue))
                self._tasks.add(task)
                task.add_done_callback(self._tasks.discard)
            queue.put_nowait(message)

    def connect(self, address: str, *, to_id: int = 0, name: str = "") -> RemoteNode:
        return MemoryRemote(partial(self._find_service, address))

    def _find_service(self, address: str, *, any_cluster: bool = False) -> PeerApi:
        receiver = self._network.find_service(self.address, address)
        if self.service is not None and not any_cluster:
            own, theirs = self.service.handshake(), receiver.handshake()
            check_cluster_uid(own.cluster_uid, theirs.cluster_uid, own.cluster_id)
        return receiver

    async def stop(self, *, grace: float) -> None:
        self._network.listening.pop(self.address, None)
        self.service = None
        for task in list(self._tasks):
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _send_queued(self, to: int, queue: asyncio.Queue[Message]) -> None:
        while True:
            message = await queue.get()
            service = self.service
            if service is None:
                return
            try:
                await self._deliver(to, message)
            except PeerRejected as error:
                self._report_loss(message)
                service.report_rejected(to, error)
                # The node may react with another message immediately. Let other tasks run first.
                await asyncio.sleep(0)
            except RaftifyError:
                self._report_loss(message)
                service.report_unreachable(to)

    def _report_loss(self, message: Message) -> None:
        # Without a report for each snapshot, the follower would not get another one.
        if message.msg_type is MessageType.SNAPSHOT and self.service is not None:
            self.service.report_snapshot(message.to, success=False)

    async def _deliver(self, to: int, message: Message) -> None:
        address = self._peers.get(to)
        if address is None:
            raise PeerUnreachable(f"node {to} is no longer a peer")
        if self._network.is_cut(self.address, address):
            raise PeerUnreachable(f"the connection to {address} is cut")
        receiver = self._network.listening.get(address)
        if receiver is None or receiver.service is None:
            raise PeerUnreachable(f"no node listens on {address}")
        if self.service is None:
            raise NodeStopped("this node has stopped")
        receiver.service.check_handshake(self.service.handshake(to))
        copied = message_from_wire(message_to_wire(message))
        if copied.msg_type is MessageType.SNAPSHOT:
            await self._send_snapshot(to, copied, receiver.service)
            return
        with suppress(NodeStopped):
            await receiver.service.receive([copied])

    async def _send_snapshot(self, to: int, message: Message, target: PeerApi) -> None:
        assert message.snapshot is not None
        assert self.service is not None
        success = False
        try:
            await _copy(self.service, target, message)
            await target.receive([message])
            success = True
        except RaftifyError:
            success = False
        finally:
            if self.service is not None:
                self.service.report_snapshot(to, success=success)


async def _copy(source: PeerApi, target: PeerApi, message: Message) -> None:
    # Without a thread: it would take real time, but tests may use virtual time.
    assert message.snapshot is not None
    file = source.open_snapshot(message.snapshot)
    sink = target.create_snapshot_sink(message.snapshot)
    if file is None or sink is None:
        return
    try:
        with file:
            while data := file.read(_CHUNK_SIZE):
                sink.write(data)
                await asyncio.sleep(0)
        sink.finish()
    finally:
        sink.abort()
