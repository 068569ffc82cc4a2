"""Modified parts of a node for chaos tests: storage that can stall, and a transport with routes."""

from __future__ import annotations

import logging
import threading
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from raftify.settings.config import Config
from raftify.settings.peers import Peer
from raftify.storage.interface import WriteBatch
from raftify.storage.lmdb import LmdbStorage
from raftify.transport.grpc_transport import GrpcTransport
from raftify.transport.interface import RemoteNode


class StallingStorage(LmdbStorage):
    """LMDB storage whose writes block while `flowing` is not set, like on a stalled disk."""

    flowing: threading.Event

    @classmethod
    def open(cls, log_dir: str | Path, config: Config, logger: logging.Logger) -> StallingStorage:
        storage = cls.create(log_dir, config, logger)
        assert isinstance(storage, StallingStorage)
        storage.flowing = threading.Event()
        storage.flowing.set()
        return storage

    def write(self, batch: WriteBatch) -> None:
        self.flowing.wait()
        super().write(batch)


class RoutedTransport(GrpcTransport):
    """A gRPC transport that connects to the address in `routes` instead of the peer's address."""

    def __init__(
        self, address: str, config: Config, logger: logging.Logger, routes: Mapping[str, str]
    ) -> None:
        super().__init__(address, config, logger)
        self._routes = dict(routes)
        self._peers_without_routes: Mapping[int, Peer] = {}

    def set_routes(self, routes: Mapping[str, str]) -> None:
        """Replace the routes after machines were added or removed."""
        self._routes = dict(routes)
        self.update_peers(self._peers_without_routes)

    def update_peers(self, peers: Mapping[int, Peer]) -> None:
        self._peers_without_routes = peers
        super().update_peers(
            {i: replace(peer, address=self._route(peer.address)) for i, peer in peers.items()}
        )

    def connect(self, address: str, *, to_id: int = 0, name: str = "") -> RemoteNode:
        return super().connect(self._route(address), to_id=to_id)

    def _route(self, address: str) -> str:
        return self._routes.get(address, address)
