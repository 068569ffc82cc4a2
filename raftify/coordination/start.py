"""`connect` and `serve`: use the coordination service as a client, or as one of its members.

Both return a `Cluster`, and differ in its `Backend`: the function that opens the source of its
calls and watches. With `connect`, calls and watches go to the members over the network. With
`serve`, they go to the node in this process, which also serves other clients and the etcd API.

The two functions only check their arguments and prepare the backend. The `with` block of the
`Cluster` starts and stops the node (`member.py`), or closes the client at its end. A client
connects at its first call.
"""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

from raftify.coordination.etcd.server import serve_etcd
from raftify.coordination.member import EmbeddedMember, run_member
from raftify.coordination.primitives.cluster import Cluster
from raftify.coordination.primitives.remote_events import RemoteEvents
from raftify.coordination.store.callers import MemberCaller, StoreCaller
from raftify.coordination.store.machine import CoordinationMachine
from raftify.coordination.store.watches import WatchHub
from raftify.errors.arguments import user_path
from raftify.raft.client import RaftServiceClient, create_client
from raftify.raft.config import Config
from raftify.raft.config.protection import (
    Secrets,
    check_protected,
    with_arguments,
    with_environment,
)
from raftify.raft.peers import Address


def connect(
    cluster: str | Iterable[str] | None = None,
    /,
    *,
    timeout: float | None = None,
    secret: Secrets | None = None,
    insecure: bool = False,
    config: Config | None = None,
) -> Cluster:
    """Return a client of the coordination service.

        async with connect("raft.internal:7171") as cluster, cluster.lock("report") as lease:
            write_report(fencing_token=lease.token)

    It connects at the first call, finds the other members, and follows the leader. The end of the
    `with` block closes it. `blocking.connect` also works without a block, for example at the top
    level of a module: each process that is forked before the first call connects separately.

    Args:
        cluster: `host:port` of one or more members, as a list or as a string with commas. By
            default from RAFTIFY_ADDRESS.
        timeout: seconds for each request, with its retries; by default `Config.proposal_timeout`.
            It does not limit the wait for a lock.
        secret, insecure, config: see `create_client`.

    Raises:
        ConfigError: an argument is invalid.
    """
    config = with_environment(with_arguments(config, secret, insecure=insecure))
    new_client = partial(create_client, timeout=timeout, config=config)
    return Cluster(RemoteBackend(new_client, cluster, config))


class RemoteBackend:
    """The `Backend` of `connect`. Each `with` block of the `Cluster` uses and closes one client.

    The first client exists before its block, because `blocking.connect` can use it without a block.

    Attributes:
        client: the client for the next block. It connects at its first call.
        parts: the caller and the watches that use `client`. A block takes them and `client` away,
            and the following block creates new ones.
    """

    def __init__(
        self,
        new_client: Callable[[str | Iterable[str] | None], RaftServiceClient],
        cluster: str | Iterable[str] | None,
        config: Config,
    ) -> None:
        self._new_client = new_client
        self._config = config
        self._create(cluster)  # this also lets `connect` raise ConfigError for an invalid argument
        #: For the later clients. `cluster` can be an iterator, and RAFTIFY_ADDRESS can change.
        self._addresses = self.client.addresses()

    def _create(self, cluster: str | Iterable[str] | None) -> None:
        self.client = self._new_client(cluster)
        self.client.require_program(CoordinationMachine.program_names)
        self.parts = StoreCaller(self.client), RemoteEvents(self.client, self._config)

    @asynccontextmanager
    async def __call__(self) -> AsyncIterator[tuple[StoreCaller, RemoteEvents]]:
        if not hasattr(self, "client"):
            self._create(self._addresses)
        client = self.client
        (caller, events) = self.parts
        # Keep no reference to the client after the block. A process can fork safely only after its
        # gRPC channels are freed.
        del self.client, self.parts
        async with client:
            try:
                yield caller, events
            finally:
                await events.close()


def serve(
    *,
    address: str,
    cluster: str | Iterable[str],
    data_dir: str | os.PathLike[str],
    gateway: str | None = None,
    secret: Secrets | None = None,
    insecure: bool = False,
    config: Config | None = None,
    **options: Any,
) -> Cluster:
    """Return the coordination service with a member in this process, for a `with` block.

    The member is the same as that of `raftify-cli serve`, so other programs can connect to it.
    The block is entered immediately, and requests wait for a leader until their timeout.

    Args:
        address, cluster, data_dir, secret, insecure, config, options: the arguments of `Raft.open`.
        gateway: `host:port` for the JSON form of the etcd API. It needs the extra `http`.

    Raises:
        ConfigError: an argument is invalid.
        RaftifyError: in the block, if the node cannot start or fails; see `Raft.open`.
    """
    config = with_environment(with_arguments(config, secret, insecure=insecure))
    if gateway is not None:
        check_protected(config, [Address.parse(gateway)])
    path = user_path("data_dir", data_dir)
    member = EmbeddedMember(
        address=address, cluster=cluster, data_dir=path, config=config, **options
    )

    @asynccontextmanager
    async def backend() -> AsyncIterator[tuple[MemberCaller, WatchHub]]:
        async with member.open() as node, run_member(node) as hub, serve_etcd(node, hub, gateway):
            yield node, hub

    return Cluster(backend, member)
