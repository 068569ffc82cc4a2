"""A program that does not read its watches stops no other program, and no renewal of a lease."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from raftify import Cluster, Config, TlsConfig, connect, serve
from raftify.coordination.etcd import etcd_pb2 as pb
from raftify.coordination.etcd import watch
from raftify.coordination.store.state import Coordination
from raftify.errors import QueryFailed
from raftify.raft.config.protection import with_arguments
from raftify.raft.config.secret import generate_secret
from raftify.raft.transport.connection import channel
from raftify.raft.transport.connection.authority import Authority
from tests.support.network.etcd_stub import stub
from tests.support.ports import free_address
from tests.support.quick_start import quick_start  # noqa: F401

pytestmark = pytest.mark.real

MIB = 1 << 20
PATIENCE = 20
CONFIG = Config(max_proposal_bytes=MIB, max_grpc_message_bytes=2 * MIB, max_client_bytes=8 * MIB)
ALL_KEYS = pb.WatchRequest(create_request={"range_end": b"\0"})


class Programs:
    """One member, and clients that have the same credentials."""

    member: Cluster

    def __init__(self, stack: AsyncExitStack, config: Config, patch: pytest.MonkeyPatch) -> None:
        self.stack = stack
        self.config = config
        self.patch = patch
        self.address = free_address()

    def become(self, process: str) -> None:
        """Open the next connections in the name of `process`."""
        self.patch.setattr(channel, "_PROCESS_PREFIX", process)

    async def connect(self) -> Cluster:
        cluster = connect(self.address, config=self.config, timeout=PATIENCE)
        return await self.stack.enter_async_context(cluster)

    async def etcd(self, method: str) -> Any:
        """Open a stream on a new connection."""
        opened = channel.open_channel(self.address, self.config)
        return stub(await self.stack.enter_async_context(opened), method)()

    async def stop_reading(self) -> None:
        """Watch large values on many connections, until the current process has its share."""
        # Bandwidth probes would enlarge the windows of the streams at some later time. The member
        # could then send its waiting responses, and the process would have room again.
        options = (*channel.channel_options(self.config), ("grpc.http2.bdp_probe", 0))
        with self.patch.context() as patch:
            patch.setattr(channel, "channel_options", lambda _config: options)
            for _ in range(12):
                stream = await self.etcd("Watch")
                await stream.write(ALL_KEYS)
                assert (await stream.read()).created
        budget = self.member.raft.extension.services()._servicer._budget  # type: ignore[attr-defined]
        async with asyncio.timeout(PATIENCE):
            while not (budget._waiting and budget.held >= budget.limit // 4):
                await self.member.map("large", str).set("a", "x" * 400_000)
                await asyncio.sleep(0.01)


@pytest.fixture(params=["secret", "certificate"])
async def programs(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Programs]:
    if request.param == "secret":
        own = config = with_arguments(CONFIG, generate_secret())
    else:
        authority = Authority.create(tmp_path / "certs")
        member = authority.issue("a", "member", hosts=["127.0.0.1"])
        own = replace(CONFIG, tls=TlsConfig(directory=member))
        config = replace(CONFIG, tls=TlsConfig(directory=authority.issue("app", "client")))
    async with AsyncExitStack() as stack:
        made = Programs(stack, config, monkeypatch)
        place: dict[str, Any] = {"address": made.address, "cluster": [made.address]}
        made.member = await stack.enter_async_context(
            serve(**place, data_dir=tmp_path / "data", config=own)
        )
        await made.member.raft.ready()
        yield made
    # grpc.aio has a task for each cancelled stream, which must end in this event loop.
    if tasks := asyncio.all_tasks() - {asyncio.current_task()}:
        await asyncio.wait(tasks, timeout=PATIENCE)


async def test_unread_watches_stop_neither_another_process_nor_a_renewal(
    programs: Programs,
) -> None:
    programs.become("faulty")
    faulty = await programs.connect()
    caller = faulty._connection.caller
    grants = (caller.call(Coordination.grant, 600.0, 0) for _ in range(100))
    leases = [lease.id for lease in await asyncio.gather(*grants)]
    await programs.stop_reading()

    # The stream of proposals reads one more batch, and then waits for the share of its process.
    await faulty.map("small", int).set("a", 1)
    blocked = asyncio.create_task(faulty.map("small", int).set("a", 2))
    for _ in range(3):
        renewal = asyncio.create_task(caller.call(Coordination.renew_leases, leases))
        done, _ = await asyncio.wait([renewal], timeout=PATIENCE / 2)
        assert done, "the renewal waits for the share of its process"
        assert renewal.result() == leases
    renewals = await programs.etcd("LeaseKeepAlive")
    for lease in leases * 2:
        await renewals.write(pb.LeaseKeepAliveRequest(ID=lease))
    await renewals.write(pb.LeaseKeepAliveRequest(ID=1))
    async with asyncio.timeout(PATIENCE):
        while (await renewals.read()).TTL:
            pass

    programs.become("healthy")
    values = (await programs.connect()).map("other", str)
    changes = await values.watch(after=await values.set("a", ""))
    for text in ("small", "large" * 20_000):
        await values.set("a", text)
        assert await values.get("a") == text
        assert (await asyncio.wait_for(anext(changes), PATIENCE)).value == text
    await changes.aclose()
    assert not blocked.done()
    blocked.cancel()


async def test_each_process_has_a_share_of_the_watches(programs: Programs) -> None:
    programs.patch.setattr(watch, "_MAX_NODE_WATCHES", 18)
    accepted = dict.fromkeys("ab", 0)
    for process in accepted:
        programs.become(process)
        for stream in [await programs.etcd("Watch") for _ in range(2)]:
            for _ in range(9):
                await stream.write(ALL_KEYS)
                accepted[process] += not (await stream.read()).canceled
    has_certificate = bool(programs.config.tls and programs.config.tls.cert)
    assert accepted == ({"a": 6, "b": 2} if has_certificate else {"a": 9, "b": 5})


@pytest.mark.parametrize("programs", ["secret"], indirect=True)
async def test_a_watch_that_the_member_ends_is_not_reported_as_compacted(
    programs: Programs,
) -> None:
    values = (await programs.connect()).map("m", str)
    changes = await values.watch(after=await values.set("a", ""))

    async def too_large(*_: object) -> str:
        return "the events are too large"

    programs.patch.setattr(watch._Stream, "_send_page", too_large)
    await values.set("a", "b")
    with pytest.raises(QueryFailed, match="the events are too large"):
        await asyncio.wait_for(anext(changes), PATIENCE)
