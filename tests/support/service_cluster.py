"""A cluster with real gRPC but without Raft. The tests select the leader."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from typing import BinaryIO, TypeVar

from raftify.core.types import ConfChangeV2, ConfState, Message, Snapshot
from raftify.errors import NotLeader, RaftifyError
from raftify.raft.config import Config
from raftify.raft.latency import Latencies
from raftify.raft.peers import (
    ClusterJoinTicket,
    ClusterView,
    DiscoveryAnswer,
    Membership,
    Peer,
    Peers,
    ReservedId,
)
from raftify.raft.transport.grpc_transport import GrpcTransport
from raftify.raft.transport.interface import Caller, CallerRole, Handshake, Health, NodeApi
from raftify.raft.wire.records import BackupChunk, EntryStatus, SnapshotSink
from raftify.raft.wire.report import NodeReport
from tests.support.reports import report

T = TypeVar("T")

CLUSTER_ID = "loopback"


class ServedNode:
    """Implements PeerService.

    `answer` is the result of each proposal: bytes, an error, or None if there is no response.
    """

    def __init__(self, cluster: ServedCluster, node_id: int) -> None:
        self.cluster = cluster
        self.node_id = node_id
        self.transport = GrpcTransport(
            "127.0.0.1:0", cluster.config, logging.getLogger("tests.raft.client")
        )
        self.applied: list[bytes] = []
        self.changes: list[ConfChangeV2] = []
        self.messages: list[Message] = []
        self.api = self
        self.leader = self
        self.applied_index = 0
        self.founded = Peers()
        self.answer: Callable[[bytes], bytes | RaftifyError | None] = lambda data: b"ok " + data
        self.reached = asyncio.Event()

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.transport.port}"

    async def start(self) -> None:
        await self.transport.start(self)

    def _check(self) -> None:
        leader_id = self.cluster.leader_id
        if leader_id != self.node_id:
            raise NotLeader(leader_id=leader_id, leader_address=self.cluster.address_of(leader_id))

    async def forward(
        self,
        send: Callable[[NodeApi, float], Awaitable[T]],
        *,
        timeout: float,
        what: str,
        repeatable: bool,
    ) -> T:
        """Do not forward the call: these nodes do not know each other."""
        return await send(self, timeout)

    latencies = Latencies()

    async def check_health(self) -> Health:
        return Health("", "", "")

    def broadcast_commit(self) -> None: ...

    # -- NodeApi ----------------------------------------------------------------------------

    def propose(self, data: bytes, *, timeout: float) -> asyncio.Future[bytes]:
        future: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        self.reached.set()
        try:
            self._check()
        except NotLeader as error:
            future.set_exception(error)
            return future
        answer = self.answer(data)
        if isinstance(answer, RaftifyError):
            future.set_exception(answer)
        elif answer is not None:
            self.applied.append(data)
            future.set_result(answer)
        return future

    async def query(self, data: bytes, *, timeout: float, stale: bool = False) -> bytes:
        if not stale:
            self._check()
        return b"%d answers %b" % (self.node_id, data)

    async def wait_for_member(self, node_id: int, *, timeout: float) -> int:
        self._check()
        return 1000 + node_id

    async def change_config(
        self, change: ConfChangeV2, *, timeout: float, force: bool = False
    ) -> Membership:
        self._check()
        self.changes.append(change)
        return self.cluster.membership()

    async def initialize(self, peers: Peers, *, timeout: float) -> Membership:
        self.founded = peers
        return self.cluster.membership()

    async def read_state(self, *, timeout: float) -> bytes:
        return b"state of %d" % self.node_id

    async def leave_joint(self, *, timeout: float) -> Membership:
        self._check()
        return self.cluster.membership()

    async def raise_feature_level(self, *, timeout: float) -> Membership:
        self._check()
        return self.cluster.membership()

    async def block_machines(
        self, names: Sequence[str], *, timeout: float, unblock: bool = False
    ) -> Membership:
        raise NotImplementedError

    async def read_index(self, *, timeout: float) -> int:
        self._check()
        return len(self.applied)

    async def request_id(
        self, raft_addr: str, identity: str, *, timeout: float
    ) -> ClusterJoinTicket:
        self._check()
        peers = dict(self.cluster.membership().peers)
        return ClusterJoinTicket(
            ReservedId(7), raft_addr, CLUSTER_ID, self.node_id, self.address, peers
        )

    async def discover(
        self, caller_address: str, cluster_uid: str, *, timeout: float, store_id: str = ""
    ) -> DiscoveryAnswer:
        raise NotImplementedError

    async def get_peers(self, *, timeout: float) -> ClusterView:
        leader_id = self.cluster.leader_id
        return ClusterView(
            self.node_id,
            CLUSTER_ID,
            leader_id,
            self.cluster.address_of(leader_id),
            self.cluster.membership(),
        )

    async def set_peers(self, peers: Sequence[Peer], *, timeout: float) -> None:
        self._check()
        self.cluster.moved = list(peers)

    async def transfer_leader(self, to: int, *, timeout: float) -> int:
        self._check()
        self.cluster.leader_id = to
        return to

    async def make_snapshot(self, *, timeout: float) -> int:
        return 100 + self.node_id

    async def snapshot_turn(
        self, node_id: int, *, timeout: float, pause: float | None = None
    ) -> bool:
        raise NotImplementedError

    async def backup(self, backup_id: str, *, timeout: float, stale: bool = False) -> BackupChunk:
        raise NotImplementedError

    async def entry_status(self, index: int, *, timeout: float) -> EntryStatus:
        raise NotImplementedError

    async def state_digest(self, index: int, *, timeout: float) -> bytes:
        raise NotImplementedError

    async def inspect(self, *, timeout: float) -> NodeReport:
        return report(self.node_id, state_machine="größe")

    async def send_message(self, message: Message, *, timeout: float) -> None:
        self.messages.append(message)

    # -- PeerService: not used by clients ---------------------------------------------------

    def handshake(self, to_id: int = 0) -> Handshake:
        return Handshake(CLUSTER_ID, self.node_id, 0, sender_proof=f"store-{self.node_id}")

    def is_member(self, node_id: int) -> bool:
        return False

    def identify(self, certified: Caller, handshake: Handshake | None) -> Caller:
        return Caller(CallerRole.MEMBER, node_id=handshake.from_id) if handshake else certified

    def check_join(self, machine_name: str, change: ConfChangeV2) -> None: ...

    def check_handshake(self, handshake: Handshake) -> None:
        raise AssertionError("not used by clients")

    async def receive(self, messages: Sequence[Message]) -> None:
        raise AssertionError("not used by clients")

    def report_unreachable(self, node_id: int) -> None: ...

    def report_rejected(self, node_id: int, error: RaftifyError) -> None: ...

    def report_snapshot(self, node_id: int, *, success: bool) -> None: ...

    def report_damaged_snapshot(self, snapshot: Snapshot, error: Exception) -> None: ...

    def open_snapshot(self, snapshot: Snapshot) -> BinaryIO | None:
        return None

    def create_snapshot_sink(self, snapshot: Snapshot) -> SnapshotSink | None:
        return None


class ServedCluster:
    def __init__(self) -> None:
        self.config = Config(cluster_id=CLUSTER_ID)
        self.nodes: dict[int, ServedNode] = {}
        self.leader_id = 1
        self.moved: list[Peer] = []

    def address_of(self, node_id: int) -> str:
        return self.nodes[node_id].address if node_id in self.nodes else ""

    def membership(self) -> Membership:
        return Membership(
            index=1,
            conf_state=ConfState(voters=tuple(self.nodes)),
            peers={i: Peer(i, node.address) for i, node in self.nodes.items()},
            max_id=max(self.nodes),
        )


@asynccontextmanager
async def served_cluster(size: int = 3) -> AsyncIterator[ServedCluster]:
    """Start a cluster on free ports of the loopback interface."""
    cluster = ServedCluster()
    try:
        for node_id in range(1, size + 1):
            cluster.nodes[node_id] = ServedNode(cluster, node_id)
            await cluster.nodes[node_id].start()
        yield cluster
    finally:
        await asyncio.gather(*(node.transport.stop(grace=1.0) for node in cluster.nodes.values()))
