"""Leases, watches and recovery of `KeyValueStore`. The tests of the etcd API cover the rest."""

from __future__ import annotations

import asyncio
from itertools import pairwise
from pathlib import Path
from random import Random
from typing import Any

import pytest

from raftify.coordination.member import EmbeddedMember
from raftify.coordination.store import key_values as store
from raftify.coordination.store import watches
from raftify.coordination.store.key_values import KeyValueStore
from raftify.coordination.store.operations import (
    ALL,
    Compare,
    DeleteRange,
    InvalidRequest,
    Put,
    Range,
    RevisionCompacted,
    Txn,
    TxnOp,
    in_range,
)
from raftify.raft.storage.log_state import MAX_RECOVERED_TERM
from tests.support.coordination import ServiceMembers, simulated_service
from tests.support.ports import free_address
from tests.support.programs import program


@pytest.mark.parametrize("schedule", ["idle before", "wrong wall clock", "lost leader", "renewed"])
@simulated_service()
async def test_a_lease_ends_within_a_second_after_its_ttl(
    members: ServiceMembers, schedule: str
) -> None:
    cluster, (leader, node, _) = members.cluster, await members.roles()
    for member in members.callers:
        await members.start_service(member)
    await asyncio.sleep(15 if schedule == "idle before" else 0.1)
    start, without_leader = cluster.now, 0.0
    lease = await members.call(node, KeyValueStore.grant, 10)
    await members.call(node, KeyValueStore.put, Put(b"key", lease=lease.id))
    await asyncio.sleep(4.3)
    if schedule == "wrong wall clock":
        vars(leader.runtime)["wall_clock_offset"] = 86_400
    elif schedule == "renewed":
        start = cluster.now
        await members.call(node, KeyValueStore.renew, lease.id)
    elif schedule == "lost leader":
        leader.crash()
        lost = cluster.now
        await cluster.leader()
        without_leader = cluster.now - lost
    await asyncio.sleep(start + 10 - cluster.now)
    assert node.machine.state.values
    await asyncio.sleep(1 + without_leader)
    assert not node.machine.state.values
    index = await cluster.converge()
    await asyncio.sleep(2)
    assert node.machine.last_index <= index


@pytest.mark.parametrize("seed", range(4))
@simulated_service(1)
async def test_fast_slow_and_late_watches_get_all_their_events(
    members: ServiceMembers, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(store, "_PAGE_EVENTS", 5)
    monkeypatch.setattr(watches, "_MAX_DELIVERIES", 1 + 20 * seed)
    monkeypatch.setattr(watches, "_MAX_BUFFER_BYTES", 200 if seed % 2 else 1 << 20)
    (node,), random = await members.roles(), members.cluster.random
    hub, keys = await members.start_service(node), [b"a", b"ab", b"abc", b"b", b"\xff"]
    seen: dict[tuple[bytes, bytes, int], list[Any]] = {
        (random.choice(keys), random.choice([b"", b"", ALL, *keys]), random.randrange(1, 60)): []
        for _ in range(30)
    }

    async def follow(request: tuple[bytes, bytes, int], pause: float) -> None:
        await asyncio.sleep(random.random() * 0.2)
        with hub.watch(*request) as watch:
            while True:
                seen[request].append(await watch.next())
                await asyncio.sleep(pause)

    following = asyncio.create_task(
        node.call(lambda _: asyncio.gather(*(follow(r, random.choice([0, 0.1])) for r in seen)))
    )
    for _ in range(40):
        await asyncio.gather(
            *(members.call(node, KeyValueStore.put, Put(k)) for k in random.sample(keys, 3))
        )
        await members.call(node, KeyValueStore.delete, DeleteRange(random.choice(keys), ALL))
    await asyncio.sleep(10)
    for (key, end, start), pages in seen.items():
        wanted = [
            e
            for e in node.machine.state.history
            if in_range(e.current.key, key, end) and e.current.mod_revision >= start
        ]
        assert [event for page in pages for event in page] == wanted
        assert all(
            a[-1].current.mod_revision < b[0].current.mod_revision for a, b in pairwise(pages)
        )
    assert following.cancel()
    await asyncio.sleep(1)
    assert (hub._current, hub._buffers, hub.buffer_bytes) == ({}, {}, 0)


def test_the_history_is_bounded_and_a_missing_part_is_reported() -> None:
    state = KeyValueStore()
    state.set_limit("history_bytes", 100_000)
    for number in range(2, 500):
        state.put(Put(b"a", b"%d" % number))
    assert 30 < len(state.history) < 50
    assert int(state.range(Range(b"a", revision=state.compacted)).kvs[0].value) == state.compacted
    with pytest.raises(RevisionCompacted):
        state.events(b"a", b"", state.compacted - 1, is_new=False)


def test_a_replay_after_an_attack_gives_the_same_revision() -> None:
    """`recover` lowers the terms of the entries that an attack has raised."""
    revisions = set()
    for term in (1 << 60, MAX_RECOVERED_TERM):
        state = KeyValueStore()
        state.clock = store.EntryClock(recoveries=1, term=term)
        revisions.add(state.put(Put(b"a")).revision)
    assert revisions == {MAX_RECOVERED_TERM + 1}


async def test_each_recovery_raises_the_revisions(tmp_path: Path) -> None:
    address = free_address()
    revisions = []
    for count in range(3):
        async with EmbeddedMember(
            address=address, cluster=[address], data_dir=tmp_path
        ).open() as node:
            revisions.append((await node.call(KeyValueStore.put, Put(b"a"))).revision)
            assert not count or revisions[-1] > revisions[-2] + 10**9
            if count:
                await node.raft.make_snapshot()
        async with program("-m", "raftify.cli.main", "recover", str(tmp_path), "--yes") as recover:
            await recover.communicate()
        assert recover.returncode == 0


@pytest.mark.parametrize("is_late", [False, True])
@simulated_service(1)
async def test_other_tasks_run_between_many_matching_watches(
    members: ServiceMembers, is_late: bool
) -> None:
    (node,) = await members.roles()
    hub, counts = await members.start_service(node), [0]

    async def follow() -> None:
        await asyncio.sleep(2 * is_late)
        with hub.watch(b"", ALL, 2) as watch:
            assert len(await watch.next()) == 100
            counts[-1] += 1
            asyncio.get_running_loop().call_soon(counts.append, 0)

    watching = node.call(lambda _: asyncio.gather(*(follow() for _ in range(50))))
    following = asyncio.create_task(watching)
    await asyncio.sleep(1)
    puts = tuple(TxnOp(put=Put(b"%d" % n)) for n in range(100))
    await members.call(node, KeyValueStore.txn, Txn(success=puts))
    await following
    assert max(counts) <= 10


@pytest.mark.parametrize(
    "operations",
    [
        [TxnOp(Range(b"b"))] * 8,
        [TxnOp(txn=Txn(success=(TxnOp(Range(b"b")),)))] * 8,
        [TxnOp(put=Put(b"c", bytes(1 << 20)))] + [TxnOp(Range(b"c"))] * 8,
        [TxnOp(delete=DeleteRange(b"a"))] + [TxnOp(Range(b"a", ALL, limit=1))] * 8,
        [TxnOp(Range(b"b"))] * 6 + [TxnOp(delete=DeleteRange(b"b", prev_kv=True))],
        [TxnOp(Range(b"b"))] * 6 + [TxnOp(put=Put(b"b", prev_kv=True))],
    ],
)
def test_a_txn_with_a_large_result_has_no_effect(
    operations: list[TxnOp], monkeypatch: pytest.MonkeyPatch
) -> None:
    state, txn = KeyValueStore(), Txn(success=tuple(operations))
    state.put(Put(b"a"))
    state.put(Put(b"b", bytes(1 << 20)))
    state.set_limit("history_bytes", 1)
    for run in [state.txn, state.read_txn][: 1 + txn.is_read_only]:
        with pytest.raises(InvalidRequest, match="set a limit"):
            run(txn)
    assert (state.revision, state.compacted, len(state.history)) == (3, 0, 2)


@pytest.mark.parametrize(
    "part",
    [
        Compare(b"0", "version", ">", 0, end=ALL),
        Range(b"0", ALL, limit=1, sort_by="create_revision"),
        Range(b"0", revision=1),
    ],
)
def test_the_work_of_a_txn_is_limited(part: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    def repeated(item: Any, count: int) -> Txn:
        is_range = isinstance(item, Range)
        return Txn(success=(TxnOp(item),) * count) if is_range else Txn(compare=(item,) * count)

    monkeypatch.setattr(store, "_EXTRA_VISITS", 0)
    state = KeyValueStore()
    for number in range(100):
        state.put(Put(b"%d" % number))
    assert state.read_txn(repeated(part, 2)).succeeded
    assert state.read_txn(repeated(Range(b"0", ALL, limit=1), 128)).succeeded
    with pytest.raises(InvalidRequest, match="examines too many keys"):
        state.read_txn(repeated(part, 5))


def test_old_ranges_follow_all_writes() -> None:
    state, random, past = KeyValueStore(), Random(0), {}
    for size in range(100):
        state.put(Put(b"%d" % random.randrange(40), bytes(size)))
        state.delete(DeleteRange(b"%d" % random.randrange(40)))
        request = Range(b"1", b"7", size % 5, descending=size % 7 == 0)
        past[request._replace(revision=state.revision)] = state.range(request)[1:]
    assert {request: state.range(request)[1:] for request in past} == past
