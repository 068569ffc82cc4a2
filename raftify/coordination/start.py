"""`connect` and `serve`: use the coordination service as a client, or as one of its members."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import asynccontextmanager
from typing import Any

from raftify.coordination.etcd.server import serve_etcd
from raftify.coordination.member import run_member
from raftify.coordination.primitives.cluster import Cluster
from raftify.coordination.primitives.remote_events import RemoteEvents
from raftify.coordination.store.state import Coordination
from raftify.coordination.store.watches import WatchHub
from raftify.model.client import Client
from raftify.model.node import Node
from raftify.raft.config import Config
from raftify.raft.peers import Address


def connect(
    cluster: str | Iterable[str], /, *, timeout: float = 10.0, config: Config | None = None
) -> Cluster:
    """Return a client of the coordination service, for a `with` block. Each process needs its own.

        async with connect("raft.internal:7171") as cluster, cluster.lock("report") as lease:
            write_report(fencing_token=lease.token)

    It connects at the first call, finds the other members, and follows the leader.

    Args:
        cluster: `host:port` of one or more members.
        timeout: seconds for each request, with its retries. It does not limit the wait for a lock.
        config: its TLS settings and message sizes apply to the client.

    Raises:
        ConfigError: an argument is invalid.
    """
    addresses: Any = [*cluster] if isinstance(cluster, Iterator) else cluster

    def new_client() -> Client[Coordination]:
        return Client(Coordination, cluster=addresses, config=config).with_options(timeout=timeout)

    @asynccontextmanager
    async def backend() -> AsyncIterator[tuple[Client[Coordination], RemoteEvents]]:
        async with new_client() as client:
            events = RemoteEvents(client.raft, config or Config())
            try:
                yield client, events
            finally:
                await events.close()

    new_client()  # checks the arguments, and opens no connection
    return Cluster(backend)


def serve(
    *,
    address: str,
    cluster: str | Iterable[str],
    data_dir: str | os.PathLike[str],
    gateway: str | None = None,
    **options: Any,
) -> Cluster:
    """Return the coordination service with a member in this process, for a `with` block.

    The member is the same as that of `raftify-cli serve`, so other programs can connect to it.
    The block is entered immediately, and requests wait for a leader until their timeout.

    Args:
        address, cluster, data_dir, options: the arguments of `Node`.
        gateway: `host:port` for the JSON form of the etcd API. It needs the extra `http`.

    Raises:
        ConfigError: an argument is invalid.
        RaftifyError: in the block, if the node cannot start or fails; see `Node`.
    """
    if gateway is not None:
        Address.parse(gateway)
    node = Node(Coordination, address=address, cluster=cluster, data_dir=data_dir, **options)

    @asynccontextmanager
    async def backend() -> AsyncIterator[tuple[Node[Coordination], WatchHub]]:
        async with node, run_member(node) as hub, serve_etcd(node, hub, gateway):
            yield node, hub

    return Cluster(backend, node)
