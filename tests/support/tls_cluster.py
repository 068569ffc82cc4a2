"""A cluster in the test process with mutual TLS."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from raftify import Raft, TlsConfig
from tests.support.certificates import HOST, ROLES, Authority
from tests.support.local_cluster import LocalCluster, LocalNode, make_config
from tests.support.ports import free_address


class TlsCluster(LocalCluster):
    """A cluster in which each node has a certificate with its own name."""

    def __init__(self, directory: Path, authority: Authority, **settings: Any) -> None:
        super().__init__(directory, **settings)
        self.authority = authority

    def tls(self, node_id: int) -> TlsConfig:
        name = f"node-{node_id}.raft"
        return self.authority.tls(name, name, HOST, **ROLES)

    def start(
        self, node_id: int, address: str, log_dir: Path | None = None, **settings: Any
    ) -> LocalNode:
        return super().start(node_id, address, log_dir, **{"tls": self.tls(node_id), **settings})

    async def join(self, peer: LocalNode, address: str | None = None) -> LocalNode:
        address = address or free_address()
        client = make_config(tls=self.authority.tls("operator", "operator"))
        ticket = await Raft.request_id(address, peer.address, config=client)
        node = self.start(ticket.reserved_id, address)
        await node.raft.join_cluster([ticket])
        return node
