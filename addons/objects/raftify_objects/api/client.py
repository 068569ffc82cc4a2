"""`Client`: uses a replicated `State` class from a process that is not a member.

This module only creates and closes the connection, a `RaftServiceClient`. `call`, `read`, `watch`
and `with_options` are inherited from `StateCaller` (`caller.py`). The client uses the class to
encode arguments and to decode results. A command runs on the leader, and a query on one member.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from typing import Self, cast

from raftify.api.raft import Raft
from raftify.client import RaftServiceClient, create_client
from raftify.client.session import Session
from raftify.config import Config
from raftify.config.protection import Secrets, with_arguments
from raftify.errors import ConfigError
from raftify.errors.arguments import check_bool
from raftify_objects.api.caller import S, StateCaller


class Client(StateCaller[S]):
    """Calls the commands and queries of the class `state` in a cluster. It stores no data.

        async with Client(Bank, cluster=CLUSTER) as client:
            await client.call(Bank.transfer, "ann", "bob", 5)

    It connects at the first call, and follows the leader. Use it in one event loop at a time.
    The members must run `state`, a subclass or a base class. Otherwise calls raise PeerRejected.

    Args:
        cluster: `host:port` of one or more members, as a list or as a string with commas. By
            default from RAFTIFY_ADDRESS. Without both, only the `with` block and the calls raise
            ConfigError. So a test can import the client's module, and use a `MemoryCluster`.
        secret, insecure, spread_reads, config: see `create_client`.
        administrator: allow calls of internal commands, for the script of an operator. With TLS,
            each `call` then raises PermissionDenied unless the certificate has that role.

    Raises:
        ConfigError: an argument is invalid.
    """

    def __init__(
        self,
        state: type[S],
        /,
        *,
        cluster: str | Iterable[str] | None = None,
        secret: Secrets | None = None,
        insecure: bool = False,
        spread_reads: bool = False,
        config: Config | None = None,
        administrator: bool = False,
    ) -> None:
        config = with_arguments(config, secret, insecure=insecure)
        super().__init__(state, config)
        self._is_administrator = check_bool("administrator", administrator)
        self._is_closed = False
        #: None if the client has no address.
        self._client: RaftServiceClient | None = None
        if cluster is not None or os.environ.get("RAFTIFY_ADDRESS"):
            self._client = create_client(cluster, spread_reads=spread_reads, config=config)
            self._connect(self._client, is_administrator=administrator)

    def _connected(self) -> tuple[Raft | RaftServiceClient, Session]:
        connection = self._origin._connection
        if connection is None:
            raise ConfigError(
                "the client has no address of a cluster: pass the 'host:port' of its members, or "
                "set RAFTIFY_ADDRESS before the client is created"
            )
        return connection

    @property
    def raft(self) -> RaftServiceClient:
        """The framework's client, for metrics and membership changes."""
        return cast("RaftServiceClient", self._connected()[0])

    async def __aenter__(self) -> Self:
        if self._client is None:
            self._connected()  # raises at the start of the program, except in a `MemoryCluster`
        return self

    async def __aexit__(self, *error: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Close all connections. The end of the `with` block calls it.

        Pending calls fail, and the locks that are still held are lost.
        """
        self._origin._is_closed = True
        try:
            await self._end_locks()
        finally:
            if self._client is not None:
                await self._client.close()

    def _has_ended(self) -> bool:
        return self._origin._is_closed
