"""The quota of the data, the size of results, and the buffers of watches."""

from __future__ import annotations

import asyncio
import io
import tracemalloc
from collections.abc import Callable
from contextlib import ExitStack, suppress
from sys import getsizeof
from typing import Any

import pytest

from raftify.coordination.store import key_values, snapshot, watches
from raftify.coordination.store.operations import (
    ALL,
    DeleteRange,
    InvalidRequest,
    Put,
    Range,
    ResultTooLarge,
    RevisionCompacted,
    StoredKey,
    Txn,
    TxnOp,
)
from raftify.coordination.store.quota import Limits, ResultSize
from raftify.coordination.store.state import Coordination
from raftify.coordination.store.steps import finish
from raftify.errors import QuotaExceeded, UnsupportedCommand
from tests.support.coordination import ServiceMembers, simulated_service

MIB = 1 << 20
WRITES: dict[str, Callable[[Coordination, int], object]] = {
    "tiny keys": lambda state, n: state.put(Put(b"%d" % n, b"%d" % n)),
    "large values": lambda state, n: state.put(Put(b"%d" % n, bytes(50_000))),
    "leases": lambda state, _: state.grant(10.0),
    "locks": lambda state, n: state.request_lock(f"{n}", 10.0, 1, b"", b"%12d" % n),
    "long lock names": lambda state, n: state.request_lock(f"{n:9999}", 10.0, 1, b""),
    "items": lambda state, n: state.enqueue("queue", b"%d" % n, f"{n}", 1.0),
}


@pytest.mark.parametrize("kind", WRITES)
def test_the_memory_follows_the_quota(kind: str) -> None:
    state = Coordination(revision=1000, limits=Limits(MIB // 2, history_bytes=0))
    tracemalloc.start()
    with suppress(QuotaExceeded):
        for number in range(5000):
            state.clock = key_values.EntryClock(number)
            WRITES[kind](state, number)
    size = tracemalloc.get_traced_memory()[0]
    tracemalloc.stop()
    assert 0.4 < size / state.limits.data_bytes < 1.1  # a snapshot needs the rest


def test_the_history_keeps_69_updates_of_a_large_key_until_its_limit_is_lowered() -> None:
    """A paginated list failed, because its revision was compacted after a second."""
    state, value = Coordination(), bytes(MIB)
    first, *_ = (state.put(Put(b"a", value)).revision for _ in range(100))
    assert state.range(Range(b"a", revision=first)).kvs[0].version == 1
    state.set_limit("history_bytes", 10 * MIB)
    state.put(Put(b"b"))
    assert 7 * MIB < state.history_bytes < 10 * MIB
    with pytest.raises(RevisionCompacted):
        state.range(Range(b"a", revision=first))


def test_a_full_store_accepts_the_calls_that_empty_it() -> None:
    state = Coordination()
    own = state.request_lock("lock", 10, 1, b"").own
    state.enqueue("queue", b"1", "", 0)
    state.write_item(b"a", b"1", 10, None)
    state.put(Put(b"b", bytes(300)))
    state.set_limit("data_bytes", 1)
    state.write_item(b"a", b"2", 10, None)
    assert state.renew_leases([own.lease])
    delete, before = TxnOp(delete=DeleteRange(b"b")), state.digest()
    with pytest.raises(QuotaExceeded, match="raftify-cli quota --set"):
        state.txn(Txn(success=(delete, delete, TxnOp(put=Put(b"c", bytes(301))))))
    assert state.digest() == before
    state.txn(Txn(success=(delete, TxnOp(put=Put(b"c", bytes(300))))))
    for outcome in ("failed", "done"):
        job = state.take("queue", 10, 5).own
        assert job
        assert state.release(job.lease, outcome, 0)
    assert state.release(own.lease, "done", 0)
    assert state.write_item(b"a", None, 0, None)
    state.delete(DeleteRange(b"c"))
    assert state.data_bytes == 0


def test_taken_items_exceed_the_quota_only_by_a_reserve() -> None:
    state = Coordination()
    for number in range(100):
        state.enqueue("queue", b"1", f"{number:100000}", 0)
    state.set_limit("data_bytes", quota := state.data_bytes)
    with pytest.raises(QuotaExceeded):  # noqa: PT012
        while state.take("queue", 10, 5).own:
            pass
    assert 4 * MIB < state.data_bytes - quota < 8 * MIB
    state.release(next(iter(state.leases)), "done", 0)
    assert state.take("queue", 10, 5).own


@simulated_service()
async def test_all_members_have_the_quota_and_warn_before_it(members: ServiceMembers) -> None:
    leader, follower, other = await members.roles()
    for node in members.callers:
        await members.start_service(node)
    caller = members.callers[follower]
    await follower.call(lambda _: caller.set_limit("data_bytes", 10_000))
    with pytest.raises(UnsupportedCommand):  # as an entry of the leader, it would stop all members
        await follower.call(lambda raft: raft.extension.request(b"coordination/1/expire \x90"))
    await members.call(leader, Coordination.put, Put(b"a", bytes(7500)))
    assert not leader.machine.problems
    await members.call(leader, Coordination.put, Put(b"b"))
    with pytest.raises(QuotaExceeded):
        await members.call(follower, Coordination.put, Put(b"c", bytes(2000)))
    await other.call(lambda raft: raft.make_snapshot())
    await members.restart(other)
    assert (await members.state()).limits == Limits(10_000)
    await asyncio.sleep(2)
    report = other.runtime.report()
    assert [(p.is_warning, "quota --set" in p.text) for p in report.problems] == [(True, True)]
    assert report.counts["coordination_data_bytes"] == 8302
    assert report.counts["coordination_quota_bytes"] == 10_000


class CountedReads(dict[bytes, StoredKey]):
    count = 0

    def __getitem__(self, key: bytes) -> StoredKey:
        self.count += 1
        return super().__getitem__(key)


EVERYTHING, REMOVAL = Range(ALL, ALL), DeleteRange(ALL, ALL, prev_kv=True)


@pytest.mark.parametrize(
    "call",
    [
        lambda state: state.range(EVERYTHING),
        lambda state: state.range(EVERYTHING._replace(revision=state.revision - 1)),
        lambda state: state.range(EVERYTHING._replace(min_mod_revision=1)),
        lambda state: state.read_txn(Txn(success=(TxnOp(txn=Txn((), (TxnOp(EVERYTHING),))),))),
        lambda state: state.delete(REMOVAL),
        lambda state: state.txn(Txn(success=(TxnOp(delete=REMOVAL),))),
        lambda state: state.contenders("lock"),
        lambda state: state.select_lease_ids(ResultSize(500)),
        lambda state: finish(state.select_lease(min(state.leases), ResultSize(60), with_keys=True)),
    ],
)
def test_a_search_stops_at_the_limit_of_its_result(call: Callable[[Coordination], Any]) -> None:
    state, value = Coordination(values=(values := CountedReads())), bytes(MIB)
    for _ in range(40):
        state.request_lock("lock", 10, 1, value)
    values.count, before = 0, state.digest()
    with pytest.raises(ResultTooLarge):
        call(state)
    assert values.count <= 7
    assert state.digest() == before
    assert len(state.page(ALL, ALL, 0).kvs) == 1
    assert state.range(EVERYTHING._replace(count_only=True)).total == 40
    assert len(state.range(EVERYTHING._replace(keys_only=True, sort_by="version")).kvs) == 40
    assert state.delete(DeleteRange(ALL, ALL)).total == 40


def test_a_txn_sorts_large_values_only_a_few_times() -> None:
    state, value = Coordination(), bytes(MIB)
    for number in range(20):
        state.put(Put(b"%d" % number, value))
    first = TxnOp(Range(ALL, ALL, limit=1, sort_by="value", keys_only=True))
    assert state.read_txn(Txn(success=(first,))).succeeded
    with pytest.raises(InvalidRequest, match="examines too many"):
        state.read_txn(Txn(success=(first,) * 128))


def test_both_ways_to_revoke_a_lease_have_the_same_effect(monkeypatch: pytest.MonkeyPatch) -> None:
    states = []
    for few in (0, 1000):
        monkeypatch.setattr(key_values, "_FEW_KEYS", few)
        states.append(state := Coordination())
        state.grant(10, 1)
        for number in range(100):
            state.put(Put(b"%d" % number, lease=int(number % 3 == 1)))
        state.revoke(1)
    assert states[0] == states[1]


def test_leases_and_addresses_keep_no_memory_outside_the_quota() -> None:
    state = Coordination()
    state.grant(10, 1)
    for number in range(2000):
        state.put(Put(b"%d" % number, lease=1))
        state.set_gateway(number, "a:1")
    state.delete(DeleteRange(b"1", ALL))
    assert getsizeof(state.leases[1].keys) < 600
    assert len(state.gateways) == 1024


def test_a_restored_history_has_each_key_once() -> None:
    state, file = Coordination(), io.BytesIO()
    for _ in range(5):
        state.put(Put(b"key"))
    snapshot.write_snapshot(state, file)()
    history = snapshot.read_snapshot(file).history
    assert len({id(kv.key) for event in history for kv in event if kv}) == 1


@simulated_service(1)
async def test_the_buffers_of_slow_watches_are_limited(
    members: ServiceMembers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watches, "_MAX_BUFFER_BYTES", 50_000)
    (node,) = await members.roles()
    hub, caller = await members.start_service(node), members.callers[node]
    await node.call(lambda _: caller.set_limit("history_bytes", 50_000))

    async def scenario(_: object) -> None:
        with ExitStack() as stack:
            slow = []
            for number in range(20):
                key = b"%d" % number
                puts = (TxnOp(put=Put(key + end, bytes(4000))) for end in (b"a", b"b"))
                revision = (await caller.call(Coordination.txn, Txn(success=(*puts,)))).revision
                watch = stack.enter_context(hub.watch(key + b"a", key + b"c", revision))
                await watch.fill()
                slow.append((watch, events := watch.drain()))
                if number % 2:
                    next(events)
            for _ in range(30):
                await caller.call(Coordination.put, Put(b"other"))
            await asyncio.sleep(0.2)
            assert 0 < sum(bool(watch.pages) for watch, _ in slow) <= 50_000 // 8000
            for number, (watch, events) in enumerate(slow):
                if watch.pages:
                    assert len([*events]) == 2 - number % 2
                    continue
                with pytest.raises(RevisionCompacted):
                    [*events] if number % 2 else await watch.next()
        assert hub.buffer_bytes == 0

    await node.call(scenario)


@simulated_service(1)
async def test_the_leader_does_not_pause_between_the_steps_of_expire(
    members: ServiceMembers,
) -> None:
    (node,) = members.callers
    for number in range(1, 25 * key_values.EXPIRY_STEPS):
        node.machine.state.grant(0.001, number)
    await members.start_service(node)
    await asyncio.sleep(1)  # 25 steps with pauses of 0.05 s would take longer
    assert not node.machine.state.leases
