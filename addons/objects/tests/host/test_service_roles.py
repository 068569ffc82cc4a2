"""Services and sessions know the true name of a caller, also behind a forwarding member."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from addons.objects.tests.support.service import Journal, JournalService
from raftify import Config, Raft, Session, TlsConfig
from raftify.callers import REQUEST, SESSION_PREFIX, Caller
from raftify.errors import PermissionDenied, SessionExpired
from raftify.sessions import OPEN_ENTRY, WithHeader, with_owner
from raftify.transport import connect
from raftify.transport.connection.authority import Authority
from raftify.transport.interface import RemoteNode
from raftify.transport.protocol.rpcs import PROPOSE
from raftify.wire import raft_service_pb2 as pb
from raftify_objects import Node, State, command
from raftify_objects.host.extension import calls_of
from raftify_objects.state.definition import definition_of
from tests.support.machines import Tally
from tests.support.ports import free_address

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
            await calls_of(rafts[name]).request(b"x")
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


class Counter(State):
    value: int = 0

    @command
    def add(self) -> int:
        self.value += 1
        return self.value


@pytest.mark.parametrize("kind", ["state machine", "objects"])
async def test_a_session_belongs_to_the_name_in_the_certificate(tmp_path: Path, kind: str) -> None:
    authority = Authority.create(tmp_path / "certs")
    addresses, rafts = {name: free_address() for name in "ab"}, list[Raft]()
    call = definition_of(Counter).commands["add"].encode_call((), {}) if kind == "objects" else b"a"

    def config(name: str, role: str) -> Config:
        return Config(tls=TlsConfig(directory=authority.issue(name, role)), tick_interval=0.05)

    async def start(name: str) -> None:
        place: dict[str, Any] = {
            "address": addresses[name],
            "cluster": [*addresses.values()],
            "data_dir": tmp_path / name,
            "config": config(name, "member"),
        }
        if kind == "objects":
            rafts.append((await stack.enter_async_context(Node(Counter, **place))).raft)
        else:
            rafts.append(await stack.enter_async_context(Raft.open(Tally(), **place)))
        await rafts[-1].ready(timeout=60)

    def ways(settings: Config) -> list[Callable[[bytes], Awaitable[bytes]]]:
        """One of the two members forwards."""

        async def unary(node: Any, data: bytes) -> bytes:
            response = await node._call(PROPOSE, pb.ProposeArgs(msg=data), timeout=20)
            return bytes(response.result)

        nodes = [connect(address, settings) for address in addresses.values()]
        for node in nodes:
            stack.push_async_callback(node.close)
        if kind == "objects":
            return [partial(node.request, timeout=20) for node in nodes]
        streams = [partial(node.propose, timeout=20) for node in nodes]
        return [*streams, *(partial(unary, node) for node in nodes)]

    async with AsyncExitStack() as stack:
        await asyncio.gather(*map(start, addresses))
        ann, eve = ways(config("ann", "client")), ways(config("eve", "client"))
        session = int.from_bytes(await ann[0](OPEN_ENTRY))
        first, later = (REQUEST.pack(SESSION_PREFIX, session, n, n) + call for n in (0, 5))
        result = await ann[1](first)
        claimed = Caller("ann.client.raftify", is_administrator=False).owner
        for send, entry, owner in itertools.product(eve, (first, later), (claimed, bytes(8))):
            with pytest.raises(SessionExpired):
                await send(with_owner(entry, owner))
        assert {await send(first) for send in ann} == {result}

        # The session of a node stays valid whether the node leads or not.
        raft = rafts[0]
        own = Session(calls_of(raft).request, 20) if kind == "objects" else raft.session()
        await own.propose(call)
        session = own._id
        for member in rafts:
            await raft.admin.transfer_leader(member.get_id())
            await own.propose(call)
        assert own._id == session
        with pytest.raises(SessionExpired):
            await (calls_of(rafts[1]).request if kind == "objects" else rafts[1].propose)(
                WithHeader(REQUEST.pack(SESSION_PREFIX, session, 2, 0) + call)
            )
