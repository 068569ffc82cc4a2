"""The shares of processes and certificates in the limits of a node, and urgent proposals."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator
from contextlib import closing, suppress

import pytest

from raftify.errors import Overloaded
from raftify.raft.config import Config
from raftify.raft.config.protection import with_arguments
from raftify.raft.config.secret import HOLDER_NAME, generate_secret
from raftify.raft.sessions import OPEN_ENTRY, as_urgent
from raftify.raft.transport import connect
from raftify.raft.transport.incoming import propose_server
from raftify.raft.transport.incoming.budget.accounts import ClientBudget, ClientCall
from raftify.raft.transport.interface import VerifiedCaller
from raftify.raft.transport.protocol.handshake import URGENT
from raftify.raft.wire import raft_service_pb2 as pb
from raftify.testing.simulation.cluster import virtual_time
from tests.raft.transport.fakes import PATIENCE, Machines, until
from tests.support.attacks.raw_http2 import RawConnection

MIB = 1 << 20
RENEWAL = as_urgent(OPEN_ENTRY)
APP, HOLDER = (VerifiedCaller(client_name=name) for name in ("app", HOLDER_NAME))


def budget(config: Config) -> closing[ClientBudget]:
    return closing(ClientBudget(config, logging.getLogger(__name__)))


def count_until_refused(take: Callable[[int], object]) -> int:
    count = 0
    with suppress(Overloaded):
        while True:
            take(count)
            count += 1
    return count


def invented(counted: ClientBudget, caller: VerifiedCaller) -> Iterator[ClientCall]:
    """Yield calls that each have a new connection and a new process id."""
    for number in range(500):
        yield counted.admit(caller, f"connection {number}", "long", f"process {number}")


@pytest.mark.parametrize("caller", [APP, HOLDER], ids=["certificate", "name of the secret"])
@virtual_time
async def test_invented_processes_get_only_the_share_of_their_certificate(
    caller: VerifiedCaller,
) -> None:
    with budget(Config(max_client_calls=100)) as counted:
        assert count_until_refused(lambda n: counted.admit(caller, f"c{n}", "call", f"p{n}")) == 100
        for call in invented(counted, caller):
            with suppress(Overloaded):
                call.hold_response(MIB)
            for resource in ("watches", "queries"):
                call.count(resource, max(call.available(resource, 1000), 0))
            call.count("proposals", call.may_propose(100))
        assert counted.held == counted.limit // 2
        assert [counted.used[each] for each in ("watches", "queries")] == [500, 500]
        assert counted.used["proposals"] == 100
        assert call.holds_much()
        other = counted.admit(VerifiedCaller(client_name="other"), "other")
        assert other.has_room
        assert not other.holds_much()


@virtual_time
async def test_invented_processes_reserve_only_the_share_of_their_certificate() -> None:
    with budget(Config()) as counted:
        calls = [*invented(counted, APP)]
        calls[0].add(counted.limit // 4)
        for call in calls:
            if not counted.must_wait(call.account):
                await call.reserve()
        assert counted.held + counted._reserved == counted.limit // 2


@virtual_time
async def test_the_connections_of_a_process_have_one_share_and_one_id_each() -> None:
    with budget(with_arguments(Config(max_client_calls=30), generate_secret())) as counted:

        def calls(process: str, connection: str = "") -> int:
            return count_until_refused(
                lambda n: counted.admit(HOLDER, connection or f"{process}{n}", "call", process)
            )

        assert calls("a", "first client") == 30
        assert calls("a") == 10  # its other clients
        assert calls("b") == 14
        known = len(counted._accounts)
        assert calls("invented", "first client") == 0
        assert len(counted._accounts) == known


@virtual_time
async def test_small_messages_of_many_processes_have_a_common_limit() -> None:
    with budget(Config()) as counted:
        first, second = (counted.admit(VerifiedCaller(), name) for name in "ab")
        first.add(counted.limit)
        assert not second.holds_much()
        second.add(16 << 10)
        assert second.holds_much()


@virtual_time
async def test_a_running_watch_keeps_its_place_when_other_processes_arrive() -> None:
    with budget(Config(max_client_calls=40)) as counted:

        async def read(process: str) -> None:
            counted.admit(VerifiedCaller(), process, "stream")
            await asyncio.sleep(1)

        async def watch(process: str) -> None:
            for _ in range(5):
                await asyncio.create_task(read(process))

        await asyncio.gather(*map(watch, "a" * 20 + "b" * 10))
        await asyncio.sleep(5)
        assert not counted.used.total()
        assert not counted._accounts


@pytest.mark.real
@pytest.mark.parametrize("is_member", [False, True], ids=["client", "follower"])
async def test_an_urgent_proposal_passes_the_waiting_ones(
    machines: Machines, is_member: bool
) -> None:
    config = Config(max_proposal_bytes=MIB, max_grpc_message_bytes=2 * MIB)
    one = await machines.start(1, config=config)
    one.node.known[2] = "store-2"
    pending: list[asyncio.Future[bytes]] = []
    one.node.on_propose = lambda data, future: (
        future.set_result(b"renewed") if data else pending.append(future)
    )
    two = await machines.start(2, config=config)
    remote = (
        two.transport.connect(one.address, to_id=1) if is_member else connect(one.address, config)
    )
    waiting = [remote.propose(b"", timeout=2 * PATIENCE) for _ in range(5000)]
    await until(lambda: len(pending) >= propose_server.MAX_PENDING)
    for count in (1, 1, 100):
        renewals = [remote.propose(RENEWAL, timeout=PATIENCE) for _ in range(count)]
        assert await asyncio.gather(*renewals) == [b"renewed"] * count
    assert len(pending) == propose_server.MAX_PENDING
    await remote.close()
    await asyncio.gather(*waiting, return_exceptions=True)


@pytest.mark.real
async def test_one_process_fills_neither_the_share_of_its_name_nor_the_queue_of_a_follower(
    machines: Machines,
) -> None:
    """Both are parts of `max_send_queue_bytes`: the first a half, and the second all of it."""
    one = await machines.start(1, config=Config(max_send_queue_bytes=8 * MIB))
    pending: list[asyncio.Future[bytes]] = []
    one.node.on_propose = lambda _, future: pending.append(future)
    clients = [connect(one.address, Config()) for _ in range(3)]
    waiting = [client.propose(bytes(MIB), timeout=PATIENCE) for client in clients * 4]
    await until(lambda: len(pending) >= 2)
    for client in clients * 3:  # the node has time to read further batches
        await client.get_peers(timeout=PATIENCE)
    assert len(pending) == 2

    one.node.on_propose = lambda _, future: future.set_result(b"done")
    for future in pending:
        future.set_result(b"done")
    assert await asyncio.gather(*waiting) == [b"done"] * 12
    await asyncio.gather(*(client.close() for client in clients))


@pytest.mark.real
async def test_an_urgent_stream_without_a_share_has_one_small_batch_at_a_time(
    machines: Machines, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(propose_server, "MAX_PENDING", 4)
    one = await machines.start(1)
    pending: list[asyncio.Future[bytes]] = []
    one.node.on_propose = lambda _, future: pending.append(future)
    attacker, other = await RawConnection.open(one.address), connect(one.address, Config())
    # The first stream uses up the share. The batches of the last one are not small.
    for metadata, count, expected in (((), 4, 4), ((URGENT,), 1, 5), ((URGENT,), 17, 5)):
        stream = attacker.call("ProposeStream", metadata)
        batch = pb.ProposeBatch(items=[pb.ProposeItem(data=RENEWAL)] * count).SerializeToString()
        for _ in range(3):
            await attacker.send_message(stream, batch)
        await until(lambda expected=expected: len(pending) >= expected)  # type: ignore[misc]
    for _ in range(3):  # the node has time to read further batches
        await other.get_peers(timeout=PATIENCE)
    assert len(pending) == 5
    await asyncio.gather(attacker.close(), other.close())


@pytest.mark.real
async def test_many_urgent_streams_do_not_escape_the_limit_for_proposals(
    machines: Machines, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(propose_server, "MAX_PENDING", 4)
    one = await machines.start(1)
    pending: list[asyncio.Future[bytes]] = []
    one.node.on_propose = lambda _, future: pending.append(future)
    attacker, other = await RawConnection.open(one.address), connect(one.address, Config())
    batch = pb.ProposeBatch(items=[pb.ProposeItem(data=RENEWAL)]).SerializeToString()
    for _ in range(20):
        await attacker.send_message(attacker.call("ProposeStream", (URGENT,)), batch)
    await until(lambda: len(pending) >= 8)
    for _ in range(3):  # the node has time to read further batches
        await other.get_peers(timeout=PATIENCE)
    assert len(pending) == 8
    await asyncio.gather(attacker.close(), other.close())


@pytest.mark.real
async def test_urgent_streams_have_a_separate_limit(machines: Machines) -> None:
    one = await machines.start(1, config=Config(max_client_calls=3))
    one.node.on_propose = lambda _, future: future.set_result(b"done")
    clients = [connect(one.address, Config()) for _ in range(5)]
    for entry in (OPEN_ENTRY, RENEWAL):
        for client in clients[:4]:
            assert await client.propose(entry, timeout=PATIENCE) == b"done"
        with pytest.raises(Overloaded, match="max_client_calls"):
            await clients[4].propose(entry, timeout=PATIENCE)
    await asyncio.gather(*(client.close() for client in clients))


@pytest.mark.real
async def test_a_follower_does_not_forward_large_entries_as_urgent(machines: Machines) -> None:
    """A client can write the mark into any entry, and all clients share the follower's streams."""
    config = Config(
        max_proposal_bytes=MIB, max_grpc_message_bytes=2 * MIB, max_send_queue_bytes=2 * MIB
    )
    one = await machines.start(1, config=config)
    one.node.known[2] = "store-2"
    one.node.on_propose = lambda _, future: future.set_result(b"done")
    two = await machines.start(2, config=config)
    remote = two.transport.connect(one.address, to_id=1)
    large = [remote.propose(RENEWAL.ljust(MIB), timeout=PATIENCE) for _ in range(3)]
    assert await remote.propose(RENEWAL, timeout=PATIENCE) == b"done"
    await asyncio.gather(*large, return_exceptions=True)
    await remote.close()
