"""`watch` on nodes and clients, also while members fall behind, restart or recover."""

from __future__ import annotations

import asyncio
import tracemalloc
from collections.abc import AsyncIterator
from contextlib import nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Any, assert_type

import pytest
from msgspec import msgpack

from addons.objects.tests.support.states import Bank, Members, SimulatedClient, replicated
from raftify import Config
from raftify.errors import (
    ConfigError,
    MalformedMessage,
    NoLeader,
    Overloaded,
    RejectEntry,
    TransportError,
    UnsupportedCommand,
)
from raftify.storage.records.store import RecordStorage
from raftify.testing.simulation import SimulatedNode
from raftify_objects import Change, Client, Node, State, Table, blocking, command, context, query
from raftify_objects.errors import ChangesLost
from raftify_objects.host.client_calls import ClientCalls
from raftify_objects.host.extension import calls_of
from raftify_objects.state.definition import definition_of
from raftify_objects.store.records import ChangeEntry, Changes, Head, LoggedTransaction
from raftify_objects.watch import history
from tests.support.ports import free_address


@dataclass
class Seat:
    guest: str


class Hall(State):
    seats: Table[tuple[str, int], Seat | None]
    notes: Table[str, str]
    visitors: int = 0

    @command
    def book(self, row: str, number: int, guest: str | None) -> None:
        self.seats[row, number] = None if guest is None else Seat(guest)

    @command
    def renovate(self) -> None:
        self.seats.delete_range(("a", 0), ("b", 0))
        self.seats["a", 9] = None
        del self.seats["b", 1]
        self.notes.clear()
        self.visitors += 1

    @command
    def note(self, name: str, text: str = "") -> None:
        self.notes[name] = text

    @command
    def fill(self, count: int) -> None:
        self.notes.update(dict.fromkeys(map(str, range(count)), ""))

    @command
    def forget(self, start: str, stop: str) -> None:
        self.notes.delete_range(start, stop)

    @query
    def names(self) -> tuple[int, list[str]]:
        return context().revision, list(self.notes)


async def balances(watch: AsyncIterator[Change[Bank]], count: int) -> list[int | None]:
    """Return the balance in each of the next changes."""
    async with asyncio.timeout(60):
        changes = [await anext(watch) for _ in range(count)]
    return [value for change in changes for _, value in change.records(lambda b: b.accounts)]


async def deposit(members: Members, node: SimulatedNode[Any], count: int = 1) -> int:
    """Return the revision after the deposits."""
    await asyncio.gather(*(members.call(node, Bank.deposit, "ann") for _ in range(count)))
    revision: int = await members.read(node, lambda _: context().revision)
    return revision


@replicated(Hall, 1)
async def test_a_change_has_the_records_with_their_types(members: Members) -> None:
    client = SimulatedClient(Hall, members.cluster)
    await client.call(Hall.note, "old")
    watch = await client.watch()
    for row in "ab":
        await client.call(Hall.book, row, 1, "ann")
    await client.call(Hall.renovate)
    first, _, last = [await anext(watch) for _ in range(3)]

    (record,) = first.records(lambda hall: hall.seats)
    assert assert_type(record, tuple[tuple[str, int], Seat | None]) == (("a", 1), Seat("ann"))
    assert not first.changed(lambda hall: hall.visitors)
    with pytest.raises(KeyError, match="`visitors` has not changed"):
        first.value(lambda hall: hall.visitors)

    assert (last.command, last.revision) == ("renovate", (await client.read(Hall.names))[0])
    assert last.deleted_ranges(lambda hall: hall.notes) == [(None, None)]
    with pytest.raises(ConfigError, match="call `deleted_ranges` first"):
        last.records(lambda hall: hall.seats)
    assert last.deleted_ranges(lambda hall: hall.seats) == [(("a", 0), ("b", 0))]
    with pytest.raises(ConfigError, match="call `deleted_keys` first"):
        last.records(lambda hall: hall.seats)
    assert last.deleted_keys(lambda hall: hall.seats) == [("b", 1)]
    assert dict(last.records(lambda hall: hall.seats)) == {("a", 9): None, ("b", 1): None}
    assert assert_type(last.value(lambda hall: hall.visitors), int) == 1
    assert repr(last).endswith("by 'renovate' of seats, notes, visitors>")
    mistakes: list[Any] = [lambda hall: hall.visitors, lambda hall: hall.notes["a"], "seats"]
    for mistake in mistakes:
        with pytest.raises(ConfigError):
            last.records(mistake)
    await client.client.close()


@replicated(Hall, 1)
async def test_a_copy_follows_each_kind_of_change(members: Members) -> None:
    (node,) = await members.roles()
    client = SimulatedClient(Hall, members.cluster)
    watch = await client.watch()
    seats: dict[tuple[str, int], Seat | None] = {}
    notes: dict[str, str] = {}
    calls: list[tuple[Any, ...]] = [
        *((Hall.book, row, number, "ann") for row in "ab" for number in (0, 1, 9)),
        (Hall.book, "c", 1, None),
        (Hall.fill, 5),
        (Hall.forget, "1", "3"),
        (Hall.renovate,),
    ]
    for call in calls:
        await client.call(*call)
        change = await anext(watch)
        change.apply_to(lambda hall: hall.seats, seats)
        change.apply_to(lambda hall: hall.notes, notes)
        assert (seats, notes) == await members.read(node, lambda h: (dict(h.seats), dict(h.notes)))
    await client.client.close()


def test_a_field_that_the_members_have_removed_has_no_value() -> None:
    removal = LoggedTransaction(1, "", Changes(ranges=[(b"visitors\0", b"visitors\1")]))
    change = Change[Hall](definition_of(Hall), removal)
    assert change.changed(lambda hall: hall.visitors)
    with pytest.raises(MalformedMessage, match="has removed `visitors`"):
        change.value(lambda hall: hall.visitors)


@replicated(Hall, 1)
async def test_a_range_can_have_bounds_that_are_too_long_for_keys(members: Members) -> None:
    client, bounds = SimulatedClient(Hall, members.cluster), ("a" * 600, "z" * 600)
    await client.call(Hall.note, "old")
    watch = await client.watch()
    await client.call(Hall.forget, *bounds)
    assert (await anext(watch)).deleted_ranges(lambda hall: hall.notes) == [bounds]
    await client.client.close()


@replicated(Hall, 1)
async def test_watches_decode_in_turns_and_only_entries_with_their_keys(
    members: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    (node,) = await members.roles()
    decode, events = history._decode_transactions, list[str]()

    def record(data: bytes) -> list[LoggedTransaction]:
        events.append("decode")
        asyncio.get_running_loop().call_soon(events.append, "other work")
        return decode(data)

    async def watch(member: Any) -> None:
        watches = [await member.watch(lambda hall: hall.notes, key=key) for key in "aaabbb"]
        changes = [asyncio.ensure_future(anext(each)) for each in watches]
        for key in "ab":
            await member.call(Hall.note, key)
        await asyncio.gather(*changes)

    monkeypatch.setattr(history, "_decode_transactions", record)
    await members.callers[node].run(watch)
    assert events == ["decode", "other work"] * 6


@replicated(Hall, 1)
async def test_watches_of_many_records_leave_time_for_other_work(members: Members) -> None:
    (node,) = await members.roles()
    await members.call(node, Hall.fill, 2000)
    request, loop = msgpack.encode(history.WatchRequest(b"", b"\1")), asyncio.get_running_loop()
    start = loop.time()
    await asyncio.gather(*(node.runtime.api.read_stream("", request, timeout=9) for _ in range(10)))
    assert loop.time() - start >= 10 * 2000 * history._RECORD_SECONDS


@replicated(Hall, 1)
async def test_the_member_applies_the_filter(members: Members) -> None:
    client = SimulatedClient(Hall, members.cluster)
    watches = {
        "a1 a2 ab1 b1 c1": await client.watch(lambda hall: hall.seats),
        "a2": await client.watch(lambda hall: hall.seats, key=("a", 2)),
        "a1 a2": await client.watch(lambda hall: hall.seats, prefix="a"),
        "a2 ab1 b1": await client.watch(lambda hall: hall.seats, start=("a", 2), stop=("c", 1)),
    }
    await client.call(Hall.note, "other table")
    for row, number in (("a", 1), ("a", 2), ("ab", 1), ("b", 1), ("c", 1)):
        await client.call(Hall.book, row, number, "ann")
    await client.call(Hall.renovate)
    for expected, watch in watches.items():
        seen = []
        while (change := await anext(watch)).command == "book":
            seen += [f"{row}{n}" for (row, n), _ in change.records(lambda hall: hall.seats)]
        assert " ".join(seen) == expected
        assert not change.changed(lambda hall: hall.notes)
    with pytest.raises(ConfigError, match="only one of"):
        await client.watch(lambda hall: hall.notes, key="a", prefix="a")
    for data in (b"", b"\x94" + b"\x91" * 5000, b"\xdd\xff\xff\xff\xff"):
        with pytest.raises(UnsupportedCommand):
            await anext(ClientCalls(client.client).stream(data))
    await client.client.close()


@pytest.mark.slow
@replicated(Bank)
async def test_a_new_watch_has_exactly_the_later_commands(members: Members) -> None:
    leader, second, _ = await members.roles()
    await deposit(members, leader, 3)
    await members.restart(second)  # it applies its log again
    watch: Any = await members.callers[second].run(lambda node: node.watch())
    await deposit(members, leader, 300)
    assert await balances(watch, 300) == [*range(4, 304)]
    ended = asyncio.ensure_future(anext(watch, None))
    await second.stop()
    assert await ended is None


@pytest.mark.parametrize("seed", range(3))
@replicated(Bank)
async def test_a_client_s_watch_survives_failures(members: Members, seed: int) -> None:
    client, cluster = SimulatedClient(Bank, members.cluster), members.cluster
    watching = asyncio.create_task(balances(await client.watch(), 90))
    for fault in ("crash", "stop", "cut off"):
        leader, *others = await members.roles()
        await asyncio.gather(*(client.call(Bank.deposit, "ann") for _ in range(15)))
        if fault == "cut off":
            for other in others:
                cluster.network.cut(leader.name, other.name, both_ways=True)
        elif fault == "crash":
            leader.crash()
        else:
            await leader.stop()
        await deposit(members, others[0], 15)
        if not leader.running:
            await members.restart(leader)
            await cluster.converge()
    assert await watching == [*range(1, 91)]
    await client.client.close()


@pytest.mark.slow
@pytest.mark.parametrize("is_client", [True, False])
@replicated(Bank)
async def test_a_watch_without_a_majority_shows_it_and_ends(
    members: Members, is_client: bool
) -> None:
    leader, *others = await members.roles()
    client = SimulatedClient(Bank, members.cluster)
    watch = await (client if is_client else members.callers[leader]).watch(timeout=20)
    waiting = asyncio.ensure_future(anext(watch))
    await asyncio.sleep(30)
    assert watch.is_connected
    for node in others:
        node.crash()
    await asyncio.sleep(10.1)
    assert (watch.is_connected, waiting.done()) == (False, False)
    with pytest.raises(NoLeader, match="for 20 s"):
        await asyncio.wait_for(waiting, 16)
    await client.client.close()


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["lags", "cut off"])
@replicated(Bank)
async def test_a_watch_is_not_connected_to_a_member_that_is_behind(
    members: Members, fault: str
) -> None:
    leader, behind, other = await members.roles()
    cluster = members.cluster
    client = SimulatedClient(Bank, cluster)
    watches = [await client.watch() for _ in range(2)]
    ClientCalls(client.client)._streams.failed = {leader.address, other.address}
    waiting, unread = (asyncio.ensure_future(anext(watch)) for watch in watches)
    await deposit(members, leader, 1)
    first, _ = await asyncio.gather(waiting, unread)
    waiting = asyncio.ensure_future(anext(watches[0]))
    assert {stream.address for stream in ClientCalls(client.client)._streams.open} == {
        behind.address
    }
    if fault == "lags":
        behind.stall(disk=False)
    else:
        for node in (leader, other):
            cluster.network.cut(behind.name, node.name, both_ways=True)
    await deposit(members, leader, 1)
    await asyncio.sleep(10.1)
    assert waiting.done() or not watches[0].is_connected
    assert (await asyncio.wait_for(waiting, 10)).revision == first.revision + 1
    await asyncio.sleep(10)
    assert watches[0].is_connected  # although the unread watch is still on that member
    assert (await asyncio.wait_for(anext(watches[1]), 10)).revision == first.revision + 1
    behind.unstall()
    for watch in watches:
        await watch.aclose()
    await client.client.close()


@replicated(Hall)
async def test_only_a_slow_watch_falls_out_of_the_history(
    members: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(history, "MAX_BYTES", 20_000)
    leader, *_ = await members.roles()
    client = SimulatedClient(Hall, members.cluster)
    revision, _ = await client.read(Hall.names)
    slow = await client.watch(after=revision)
    idle = asyncio.ensure_future(anext(await client.watch(lambda hall: hall.notes, key="rare")))
    for number in range(30):
        await client.call(Hall.note, str(number), "x" * 1000)
        await asyncio.sleep(0.1)
    leader.crash()
    await client.call(Hall.note, "rare", "now")
    assert dict((await idle).records(lambda hall: hall.notes)) == {"rare": "now"}
    with pytest.raises(ChangesLost, match="has only the changes after"):
        await anext(slow)
    await client.client.close()


@replicated(Hall, 1)
async def test_unread_watches_keep_neither_their_update_nor_their_request(members: Members) -> None:
    (node,) = await members.roles()
    revision, _ = await members.read(node, Hall.names)
    await members.call(node, Hall.note, "large", "x" * 200_000)
    request = history.WatchRequest(b"a" * 100_000, b"z" * 100_000, revision)
    tracemalloc.start()
    try:
        for _ in range(20):
            part = await node.runtime.api.read_stream("", msgpack.encode(request), timeout=1)
            assert len(part.message or b"") > 200_000
        assert tracemalloc.get_traced_memory()[0] < 1_000_000
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("refusals", [5, 100])
@replicated(Bank, 1)
async def test_a_watch_waits_for_a_while_if_its_member_has_no_room(
    members: Members, monkeypatch: pytest.MonkeyPatch, refusals: int
) -> None:
    client = SimulatedClient(Bank, members.cluster)
    watch, stream, left = await client.watch(), ClientCalls(client.client).stream, [0] * refusals
    await client.call(Bank.deposit, "ann")

    def refuse(data: bytes) -> AsyncIterator[bytes]:
        if not left:
            return stream(data)
        raise Overloaded(f"no room {left.pop()}")

    monkeypatch.setattr(ClientCalls, "stream", staticmethod(refuse))
    with pytest.raises(Overloaded) if refusals == 100 else nullcontext():
        assert await balances(watch, 1) == [1]
    await client.client.close()


@pytest.mark.slow
@replicated(Bank)
async def test_a_member_that_is_behind_waits(members: Members) -> None:
    leader, behind, _ = await members.roles()
    await deposit(members, leader)
    members.cluster.network.isolate(behind.name)
    revision = await deposit(members, leader, 2)
    await deposit(members, leader, 2)
    watching = asyncio.create_task(
        members.callers[behind].run(lambda node: first_balances(node, revision, 2))
    )
    await asyncio.sleep(20)
    members.cluster.heal()
    assert await watching == [4, 5]


async def first_balances(caller: Any, after: int, count: int) -> list[int | None]:
    return await balances(await caller.watch(after=after), count)


@pytest.mark.slow
@replicated(Bank)
async def test_a_restarted_member_has_all_changes_or_says_so(
    members: Members,
) -> None:
    leader, second, _ = await members.roles()
    revision = await deposit(members, leader)
    await deposit(members, leader, 2)
    await members.restart(second)
    assert await members.callers[second].run(lambda n: first_balances(n, revision, 2)) == [2, 3]
    await members.cluster.converge()
    for node in (leader, second):
        await node.raft.admin.make_snapshot()
        await members.restart(node)
    with pytest.raises(ChangesLost):
        await members.callers[second].run(lambda node: first_balances(node, revision, 1))
    await members.cluster.converge()
    await second.raft.admin.transfer_leader(second.raft.get_id())
    client = SimulatedClient(Bank, members.cluster)
    assert await first_balances(client, revision, 2) == [2, 3]  # from the third member
    await client.client.close()


@replicated(Bank)
async def test_a_rejected_entry_is_not_shown(members: Members) -> None:
    leader, second, _ = await members.roles()
    revision = await deposit(members, leader)
    closed = LoggedTransaction(revision + 1, "close", Changes({b"accounts\0ann\0\0": None}))
    entry = ChangeEntry((0, 99), Head((0, 100), revision + 1), [closed], Changes())
    with pytest.raises(RejectEntry, match="another state"):
        await (
            calls_of(leader.raft)
            .leadership(leader.raft.metrics().term)
            .append(msgpack.encode(entry))
        )
    await deposit(members, leader)
    assert await members.callers[second].run(lambda node: first_balances(node, revision, 1)) == [2]


@replicated(Bank, invariants=False)
async def test_a_watch_does_not_continue_after_a_recovery(members: Members) -> None:
    leader, survivor, third = await members.roles()
    client = SimulatedClient(Bank, members.cluster)
    kept = await deposit(members, survivor)
    watch = await client.watch()
    await survivor.stop()
    lost = await deposit(members, leader, 2)
    assert await balances(watch, 2) == [2, 3]
    leader.crash()
    third.crash()
    storage = survivor.storage.open()
    assert isinstance(storage, RecordStorage)
    storage.recover(now=0)
    storage.close()
    await members.restart(survivor)
    node = members.callers[survivor]
    new: Any = await node.run(lambda node: node.watch())
    await deposit(members, survivor, 3)
    assert await balances(new, 3) == [2, 3, 4]
    for revision in (kept, lost, 5 * 10**9):
        with pytest.raises(ChangesLost):
            await first_balances(node, revision, 1)
    with pytest.raises(ChangesLost, match="recovered or restored"):
        await balances(watch, 1)
    await client.client.close()


@pytest.mark.slow
@pytest.mark.real
async def test_watches_over_grpc(tmp_path: Path) -> None:
    address, config = free_address(), Config(tick_interval=0.01)

    def watch_and_call() -> str:
        with blocking.Client(Bank, cluster=address) as client:
            changes = client.watch(lambda bank: bank.accounts, key="bob")
            client.call(Bank.deposit, "bob", 7)
            return next(changes).command

    async with Node(Bank, address=address, cluster=address, data_dir=tmp_path, config=config):
        async with Client(Bank, cluster=address) as client:
            watch = await client.watch()
            assert await asyncio.to_thread(watch_and_call) == "deposit"
            assert await balances(watch, 1) == [7]
            waiting = asyncio.ensure_future(anext(watch))
            await client.read(Bank.balance, "bob")
        with pytest.raises(TransportError, match="this client is closed"):
            await waiting


@replicated(Bank, 1, invariants=False)
async def test_a_client_follows_a_second_restore(members: Members) -> None:
    """The second restore uses an older copy than the first one."""
    (node,) = await members.roles()
    client = SimulatedClient(Bank, members.cluster)
    copies = []
    for _ in range(2):
        revision = await deposit(members, node)
        await node.stop()
        copies.append(node.storage.backup())
        await members.restart(node)
    for seconds, copy in enumerate(reversed(copies)):
        watch = await client.watch()
        await deposit(members, node)
        await balances(watch, 1)
        node.crash()
        node.storage.restore(copy)
        storage = node.storage.open()
        assert isinstance(storage, RecordStorage)
        storage.recover(now=1.8e9 + seconds)
        storage.close()
        await members.restart(node)
        before, revision = revision, await deposit(members, node)
        assert revision > before + 1
        with pytest.raises(ChangesLost, match="recovered or restored"):
            await balances(watch, 1)
    await client.client.close()


@pytest.mark.slow
@replicated(Bank)
async def test_an_election_does_not_disconnect_a_watch(
    members: Members, caplog: pytest.LogCaptureFixture
) -> None:
    leader, follower, _ = await members.roles()
    watch = await members.callers[follower].watch()
    waiting = asyncio.ensure_future(anext(watch))
    await asyncio.sleep(4.9)  # shortly before a check
    leader.crash()
    for _ in range(40):
        await asyncio.sleep(0.5)
        assert watch.is_connected
    with pytest.raises(ConfigError, match="another task"):
        await anext(watch)
    await watch.aclose()
    with pytest.raises(StopAsyncIteration):
        await waiting
    assert not watch.is_connected
    assert "watches are disconnected" not in caplog.text


@pytest.mark.slow
@replicated(Bank, 1)
async def test_a_watch_without_a_timeout_warns_once_and_continues(
    members: Members, caplog: pytest.LogCaptureFixture
) -> None:
    client = SimulatedClient(Bank, members.cluster)
    watch = await client.watch(timeout=None)
    waiting = asyncio.ensure_future(anext(watch))
    await members.cluster.until(lambda: watch.is_connected)
    members.cluster.network.isolate("client1")
    await asyncio.sleep(70)
    assert (watch.is_connected, waiting.done()) == (False, False)
    assert caplog.text.count("watches are disconnected") == 1
    members.cluster.heal()
    await asyncio.wait_for(members.cluster.until(lambda: watch.is_connected), 20)
    await client.call(Bank.deposit, "ann")
    assert (await waiting).command == "deposit"
    await watch.aclose()
    await client.client.close()
