"""A `Service` receives only the requests of callers that may write, with their true names."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from raftify import Caller, Config, Raft, TlsConfig
from raftify.errors import PermissionDenied
from raftify.raft.transport import RemoteNode, connect
from raftify.raft.transport.connection.authority import Authority
from tests.support.ports import free_address
from tests.support.service import Journal, JournalService

pytestmark = pytest.mark.real


async def test_a_service_receives_the_verified_caller(tmp_path: Path) -> None:
    authority = Authority.create(tmp_path / "certs")
    addresses = {name: free_address() for name in "ab"}

    def config(name: str, role: str) -> Config:
        return Config(tls=TlsConfig(directory=authority.issue(name, role)), tick_interval=0.05)

    async with AsyncExitStack() as stack:

        def remote(address: str, settings: Config) -> RemoteNode:
            node = connect(address, settings)
            stack.push_async_callback(node.close)
            return node

        rafts, callers = {}, list[Caller]()
        for name, address in addresses.items():
            rafts[name] = await stack.enter_async_context(
                Raft.open(
                    Journal(),
                    address=address,
                    cluster=addresses.values(),
                    data_dir=tmp_path / name,
                    config=config(name, "member"),
                )
            )
            JournalService(rafts[name]).callers = callers
        await asyncio.gather(*(raft.ready(timeout=60) for raft in rafts.values()))
        reader, client, admin = (config(r, r) for r in ("read-only", "client", "admin"))
        forged = Caller("forged", is_administrator=True)
        # One of the two members forwards the requests.
        for name, address in addresses.items():
            callers.clear()
            await rafts[name].request(b"x")
            for settings in (client, admin):
                await remote(address, settings).request(b"x", timeout=20, caller=forged)
            with pytest.raises(PermissionDenied):
                await remote(address, reader).request(b"x", timeout=20, caller=forged)
            assert callers == [
                (name, True),
                ("client.client.raftify", False),
                ("admin.admin.raftify", True),
            ]
            part = await remote(address, reader).read_stream("", b"0", timeout=20)
            assert part.message == b"X"
