"""Real nodes in one process, whose traffic passes a function that a test can watch and replace."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

from raftify import Config, MemStorage, Raft, RaftServiceClient, create_client
from raftify.settings.tls import generate_secret
from raftify.testing import MemoryNetwork
from raftify.transport.custom.remote import SIGNATURE_BYTES, Network
from raftify.wire import raft_service_pb2 as pb
from tests.support.machines import Tally

SECRET = generate_secret()
#: Gets the address, the request and the real network, and returns the response.
Proxy = Callable[[str, bytes, Network], Awaitable[Any]]


def step_of(request: bytes) -> pb.NetworkRequest:
    step: pb.NetworkRequest = pb.NetworkRequest.FromString(request[SIGNATURE_BYTES:])
    return step


class Echo(Tally):
    """Also answers queries, and returns a result of N bytes for the entry "large N"."""

    async def apply(self, data: bytes) -> bytes:
        result = await super().apply(data)
        return bytes(int(data.split()[1])) if data.startswith(b"large ") else result[-20:]

    async def query(self, data: bytes) -> bytes:
        return b"%d" % self.counts[data.decode()]


class Cluster:
    """Node N has the address "nN:1". Its election timeout is too long for a test to meet."""

    def __init__(self, stack: AsyncExitStack, settings: dict[str, Any]) -> None:
        self.memory = MemoryNetwork()
        self.nodes: dict[int, Raft[Echo]] = {}
        self.proxy: Proxy | None = None
        self._stack = stack
        self._settings = settings

    def network(self, source: str) -> Network:
        direct = self.memory.network(source)

        async def send(address: str, request: bytes) -> bytes:
            if self.proxy is None:
                return await direct(address, request)
            response: bytes = await self.proxy(address, request, direct)
            return response

        return send

    async def add(self, secret: str = SECRET) -> Raft[Echo]:
        """Add a node in the steps of raftify for Rust."""
        address = f"n{len(self.nodes) + 1}:1"
        shared: dict[str, Any] = {"network": self.network(address), "secret": secret}
        tickets = [await Raft.request_id(address, "n1:1", **shared)] if self.nodes else []
        node_id = tickets[0].reserved_id if tickets else 1
        config = Config(tick_interval=0.5, **self._settings)
        raft = Raft.bootstrap(node_id, address, MemStorage(), Echo(), config, **shared)
        self.nodes[node_id] = self.memory.nodes[address] = raft
        await self._stack.enter_async_context(raft)
        self._stack.push_async_callback(raft.quit, handover=False)
        await (raft.join_cluster(tickets) if tickets else raft.ready())
        return raft

    def client(self, **options: Any) -> RaftServiceClient:
        return create_client(
            "n1:1", network=self.network("client"), **{"secret": SECRET, **options}
        )

    async def counts(self) -> dict[str, int]:
        """Return how often the cluster has applied each entry."""
        return await self.nodes[1].read(lambda machine: dict(machine.counts))


@asynccontextmanager
async def cluster_of(size: int, **settings: Any) -> AsyncIterator[Cluster]:
    async with AsyncExitStack() as stack:
        cluster = Cluster(stack, settings)
        for _ in range(size):
            await cluster.add()
        yield cluster
