"""Locks, elections, maps and queues in virtual time."""

from __future__ import annotations

import asyncio
import inspect
import math
import os
import socket
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, nullcontext, suppress
from dataclasses import make_dataclass
from functools import partial
from random import Random
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import patch

import pytest

from raftify import (
    ChangesLost,
    Cluster,
    ClusterWatch,
    Event,
    Item,
    Lease,
    LeaseLost,
    VersionConflict,
    WaitTimeout,
    connect,
)
from raftify.concurrency.leases import lease as leases
from raftify.coordination.primitives.connection import OwnKey
from raftify.coordination.store import state
from raftify.coordination.store.callers import StoreCaller
from raftify.coordination.store.operations import ALL, DeleteRange, Put, Txn, TxnOp
from raftify.coordination.store.state import Coordination
from raftify.coordination.store.watches import LocalWatch
from raftify.errors import ConfigError, NodeStopped, OutcomeUnknown, Overloaded
from raftify.testing.simulation.cluster import virtual_time
from tests.support.coordination import ServiceMembers, simulated_service
from tests.support.pages import DOCS, snippets


class Probe(StoreCaller):
    """Counts the requests of a client."""

    def __init__(self, members: ServiceMembers) -> None:
        self.client = members.cluster.client()
        super().__init__(self.client)
        self.world, self.requests = members.cluster, Counter[str]()

    @property
    def state(self) -> Any:
        return self.world.nodes[1].machine.state

    async def call(self, command: Any, /, *args: Any, **kwargs: Any) -> Any:
        self.requests[command.__name__] += 1
        return await super().call(command, *args, **kwargs)

    async def read(self, query: Any, /, *args: Any, **kwargs: Any) -> Any:
        self.requests[query.__name__] += 1
        return await super().read(query, *args, **kwargs)


def connected(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    """Run `test(cluster, probe, ...)`. No lease and no timer may remain."""

    async def run(members: ServiceMembers, **kwargs: Any) -> None:
        probe, hub = Probe(members), await members.start_service(*members.callers)
        async with probe.client, Cluster(lambda: nullcontext((probe, hub))) as cluster:
            cluster._connection.random = Random(0)
            await asyncio.wait_for(test(cluster, probe, **kwargs), 200)
        assert not probe.state.leases
        assert not [key for key in probe.state.values if key.startswith(b"queue-timers/")]

    parameters = [*inspect.signature(test).parameters.values()]
    vars(run)["__signature__"] = inspect.Signature(parameters[1:])
    return simulated_service(1)(run)


async def use(block: Any, seconds: float = 0) -> Any:
    async with block as value:
        await asyncio.sleep(seconds)
    return value


@connected
async def test_each_uncontended_step_is_one_request(cluster: Cluster, probe: Probe) -> None:
    await use(cluster.lock("a"))
    await cluster.queue("a", int).put(1, key="k")
    await use(cluster.queue("a", int).take())
    assert probe.requests == Counter(["request_lock", "release", "enqueue", "take", "release"])
    assert not probe.state.values


@pytest.mark.parametrize("count", [1, 3])
@connected
async def test_a_lock_is_fair_and_wakes_few(cluster: Cluster, probe: Probe, count: int) -> None:
    lock, order, inside, sizes = cluster.lock("a", count=count), [], set(), []

    async def work(number: int) -> None:
        await asyncio.sleep(0.5 + number / 20)
        async with lock as lease:
            order.append((number, lease.token))
            inside.add(number)
            sizes.append(len(inside))
            await asyncio.sleep(0.1 + number % 3 / 7 if number else 12)
            inside.remove(number)

    await asyncio.gather(*map(work, range(20)))
    assert order == sorted(order) == sorted(order, key=lambda pair: pair[1])
    assert max(sizes) == count
    assert probe.requests["lock_position"] <= 20 * count


@connected
async def test_names_and_locks_of_etcd(cluster: Cluster, probe: Probe) -> None:
    async with cluster.lock("a/b"), cluster.lock("a", wait=0) as lease:
        kv = probe.state.history[-1].current
        assert (kv.key, kv.create_revision) == (b"a/%x" % kv.lease, lease.token)
    await probe.call(Coordination.grant, 2, 255)
    await probe.call(Coordination.put, Put(b"a/ff", lease=255))
    for wait in (0, 1):
        with pytest.raises(WaitTimeout, match="'a' was not free"):
            await use(cluster.lock("a", wait=wait))
    async with (lock := cluster.lock("a", wait=2)):
        with pytest.raises(ConfigError, match="reentrant"):
            await use(lock)


@connected
async def test_a_cancellation_at_any_time_leaves_nothing(cluster: Cluster, probe: Probe) -> None:
    queue = cluster.queue("q", int)
    await queue.put(1)
    for step in range(30):
        task = asyncio.gather(use(cluster.lock("a")), use(cluster.lock("a")))
        with suppress(TimeoutError):
            await asyncio.wait_for(task, step / 1500)
        await asyncio.sleep(0.1)
        assert not probe.state.leases
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(use(queue.take(max_attempts=1)), 1e-5)
    await asyncio.sleep(0.1)
    assert (await use(queue.take(wait=0))).attempt == 1


@pytest.mark.skipif(sys.platform == "win32", reason="Windows needs no second clock")
@virtual_time
async def test_a_pause_between_the_two_clocks_is_not_a_suspend(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    now, pauses = 0.0, [5.0]

    def read_before_a_pause(_clock: int) -> float:
        nonlocal now
        value = now
        now += pauses.pop() if pauses else 0
        return value

    monkeypatch.setattr(leases, "monotonic", lambda: now)
    monkeypatch.setattr(time, "clock_gettime", read_before_a_pause)
    assert leases.LeaseValidity(10).remaining() == pytest.approx(9.9)


@pytest.mark.parametrize("cause", ["deleted", "deleted at the end", "suspend", "partition"])
@connected
async def test_a_loss_is_reported(
    cluster: Cluster, probe: Probe, cause: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(leases, "_suspended_seconds", lambda: 0)
    await use(cluster.lock("a"))
    start = probe.world.now
    with pytest.raises(LeaseLost):  # noqa: PT012 - the end of the block raises it
        async with cluster.lock("a") as lease:
            if cause == "suspend":
                await asyncio.sleep(0.01)  # between two checks, and between two renewals
                monkeypatch.setattr(leases, "_suspended_seconds", lambda: 10)
            elif cause == "partition":
                probe.world.network.isolate("client1")
                await lease.lost.wait()
                assert probe.world.now - start == pytest.approx(9.9)
                await asyncio.sleep(1)
            else:
                await probe.call(Coordination.delete, DeleteRange(ALL, ALL))
            if cause != "deleted at the end":
                await asyncio.wait_for(lease.lost.wait(), 0.3)


async def two_blocks(kind: str, cluster: Cluster) -> Any:
    """Return an object that two blocks can hold at a time."""
    queue = cluster.queue("q", int)
    for item in range(2):
        await queue.put(item)
    return queue.take(ttl=2) if kind == "job" else cluster.lock("a", count=2, ttl=2)


@pytest.mark.parametrize("kind", ["lock", "job"])
@connected
async def test_a_block_ends_only_its_lease_in_any_task(
    cluster: Cluster, probe: Probe, kind: str
) -> None:
    shared, stack = await two_blocks(kind, cluster), AsyncExitStack()

    async def dependency() -> Any:
        async with shared as lease:
            yield lease

    generator = dependency()
    first = await asyncio.ensure_future(anext(generator))
    second = await stack.enter_async_context(shared)
    await anext(generator, None)  # in the task that has begun the second block
    await asyncio.sleep(5)
    assert (first.lost.is_set(), second.lost.is_set()) == (True, False)
    assert [*probe.state.leases] == [cast("OwnKey", second._own).lease]
    await asyncio.create_task(stack.aclose())


@pytest.mark.parametrize("kind", ["lock", "job"])
@connected
async def test_direct_calls_refuse_a_second_block(
    cluster: Cluster, probe: Probe, kind: str
) -> None:
    shared = await two_blocks(kind, cluster)
    await asyncio.create_task(shared.__aenter__())
    before = probe.requests.copy()
    for second in (shared.__aenter__, lambda: use(shared)):
        with pytest.raises(ConfigError, match="which block ends"):
            await second()
    assert probe.requests == before
    await shared.__aexit__(None, None, None)
    async with shared:
        with pytest.raises(ConfigError, match="which block ends"):
            await asyncio.create_task(shared.__aenter__())


@pytest.mark.parametrize("how", ["push", "callback"])
@connected
async def test_a_kept_exit_method_ends_the_block_of_its_object(
    cluster: Cluster, probe: Probe, how: str
) -> None:
    stacks, held = [AsyncExitStack(), AsyncExitStack()], []
    for name, stack in zip("ab", stacks, strict=True):
        lock = cluster.lock(name, ttl=2)
        held.append(await lock.__aenter__())
        if how == "push":
            stack.push_async_exit(lock)
        else:
            stack.push_async_callback(lock.__aexit__, None, None, None)
    await stacks[0].aclose()
    await asyncio.sleep(5)
    assert [*probe.state.leases] == [cast("OwnKey", held[1]._own).lease]
    await stacks[1].aclose()


@connected
async def test_a_refused_block_keeps_the_exit_method_of_the_first(
    cluster: Cluster, probe: Probe
) -> None:
    lock, stack = cluster.lock("a"), AsyncExitStack()
    for _ in range(2):
        with suppress(ConfigError):
            await lock.__aenter__()
            stack.push_async_callback(lock.__aexit__, None, None, None)
    await stack.aclose()
    assert not probe.state.leases


@connected
async def test_a_direct_exit_ends_only_a_direct_block(cluster: Cluster, probe: Probe) -> None:
    lock = cluster.lock("a")
    release = lock.__aexit__
    for _ in range(2):
        await lock.__aenter__()
        await release(None, None, None)
        assert not probe.state.leases
    async with lock as lease:
        with pytest.raises(ConfigError, match="which block ends"):
            await lock.__aexit__(None, None, None)
        assert not lease.lost.is_set()


@pytest.mark.parametrize("kind", ["lock", "job"])
@connected
async def test_the_end_of_a_connection_withdraws_a_running_request(
    cluster: Cluster, probe: Probe, kind: str
) -> None:
    await cluster.queue("q", int).put(1)
    async with Cluster(cluster._backend) as other:
        block = other.queue("q", int).take() if kind == "job" else other.lock("a")
        entering = asyncio.create_task(use(block))
        await asyncio.sleep(0)
    with pytest.raises(NodeStopped):
        await entering
    assert not probe.state.leases
    assert (await use(cluster.queue("q", int).take(wait=0))).attempt == 1


@connected
async def test_a_job_does_not_begin_with_a_lost_lease(cluster: Cluster, probe: Probe) -> None:
    queue = cluster.queue("q", int)
    await queue.put(1)
    probe.world.network.isolate("client1")
    asyncio.get_running_loop().call_later(1.5, probe.world.heal)
    await use(queue.take(ttl=1, max_attempts=1), 5)
    assert (await queue.size(), await queue.dead_letters.items()) == (0, [])


@pytest.mark.parametrize("kind", ["lock", "job"])
@connected
async def test_a_lease_without_an_owner_expires(cluster: Cluster, probe: Probe, kind: str) -> None:
    shared, stack = await two_blocks(kind, cluster), AsyncExitStack()
    lease = await stack.enter_async_context(shared)
    del stack
    await asyncio.wait_for(lease.lost.wait(), 1)
    assert probe.state.leases  # the code of the block may still run
    await asyncio.sleep(2)
    assert not probe.state.leases
    assert not probe.requests["release"] + probe.requests["renew_leases"]
    await use(shared)


@pytest.mark.parametrize("kind", ["lock", "job"])
@pytest.mark.parametrize("lost", ["release", "response"])
@connected
async def test_a_lease_does_not_outlast_an_outage(
    cluster: Cluster, probe: Probe, kind: str, lost: str, caplog: pytest.LogCaptureFixture
) -> None:
    queue, network = cluster.queue("q", int), probe.world.network
    await queue.put(1)
    block = queue.take(ttl=600) if kind == "job" else cluster.lock("a", ttl=600)
    grant = Coordination._grant_own

    def grant_and_fail(*args: Any) -> int:
        if lost == "release":
            asyncio.get_running_loop().call_later(0.5, network.isolate, "client1")
        else:
            network.isolate("client1")
        return grant(*args)

    with patch.object(Coordination, "_grant_own", grant_and_fail):
        results = await asyncio.gather(use(block, 1), return_exceptions=True)
    expected = Lease if (kind, lost) == ("lock", "release") else OutcomeUnknown
    assert isinstance(results[0], expected)
    await asyncio.sleep(60)
    assert probe.state.leases
    assert caplog.text.count("cannot release") == 1
    probe.world.heal()
    await asyncio.sleep(10)
    assert not probe.state.leases
    if (kind, lost) == ("job", "response"):
        assert (await use(queue.take(wait=0))).attempt == 1
    assert await queue.size() == (kind == "lock")


@connected
async def test_a_long_job_runs_once_within_its_time_limit(cluster: Cluster, probe: Probe) -> None:
    queue = cluster.queue("q", int)
    await queue.put(1)
    working = asyncio.create_task(use(queue.take(ttl=1), 20))
    await asyncio.sleep(1)
    with pytest.raises(WaitTimeout):
        await use(queue.take(wait=25))
    assert ((await working).attempt, await queue.size()) == (1, 0)
    await queue.put(2)
    with pytest.raises(LeaseLost, match="time_limit"):  # noqa: PT012 - the end of the block
        async with queue.take(ttl=1, time_limit=5) as job:
            start = probe.world.now
            await job.lost.wait()
            assert probe.world.now - start == pytest.approx(5)
            assert (await use(queue.take(wait=1.5))).attempt == 2


@connected
async def test_the_first_stops_of_workers_use_no_attempt(cluster: Cluster, probe: Probe) -> None:
    queue = cluster.queue("q", int)
    take = partial(queue.take, wait=0, max_attempts=1, retry_delay=100)
    await queue.put(1)
    killed = type("GreenletExit", (BaseException,), {})  # gevent stops a greenlet with it
    for stop in [KeyboardInterrupt, SystemExit, killed, killed] * 2:
        with suppress(stop):
            async with take():
                raise stop
    for _ in range(3):
        assert await queue.dead_letters.items() == []
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(use(take(), 100), 1)
    assert len(await queue.dead_letters.items()) == 1


@connected
async def test_a_lost_job_names_the_error_of_its_renewal(cluster: Cluster, probe: Probe) -> None:
    queue = cluster.queue("q", int)
    await queue.put(1)
    with (
        patch.object(cluster._connection, "renew", side_effect=Overloaded("too many requests")),
        pytest.raises(LeaseLost, match="A renewal has failed: too many requests"),
    ):
        await use(queue.take(ttl=1), 3)


@connected
async def test_reads_replace_refused_watches(cluster: Cluster, probe: Probe) -> None:
    queue, leaders = cluster.queue("q", int), cluster.election("a").watch()
    with patch.object(LocalWatch, "next", side_effect=Overloaded("too many watches")):
        await asyncio.gather(use(cluster.lock("a"), 2), use(cluster.lock("a")))
        await asyncio.gather(queue.put(1, delay=2), use(queue.take()))
        assert probe.requests["take"] == 2
        assert await anext(leaders) is None
        with pytest.raises(LeaseLost):  # noqa: PT012 - the end of the block raises it
            async with cluster.lock("a") as lease:
                assert await anext(leaders) == f"{socket.gethostname()}:{os.getpid()}"
                await probe.call(Coordination.delete, DeleteRange(ALL, ALL))
                await asyncio.wait_for(lease.lost.wait(), 1)
    await leaders.aclose()
    assert probe.requests.total() < 50


@connected
async def test_a_contender_does_not_read_the_others(cluster: Cluster, probe: Probe) -> None:
    class Counting(dict[bytes, Any]):
        def __getitem__(self, key: bytes) -> Any:
            probe.requests["keys"] += 1
            return super().__getitem__(key)

    probe.state.values = Counting()
    await asyncio.gather(*(use(cluster.lock("a")) for _ in range(30)))
    # Its own key at the request and after the wait, and the first and last one for their count.
    assert 30 <= probe.requests["keys"] <= 30 * 4
    assert not probe.state.locks


@connected
async def test_one_write_renews_all_waiters(cluster: Cluster, probe: Probe) -> None:
    await asyncio.gather(*(use(cluster.lock("a", ttl=2), 0.3) for _ in range(10)))
    assert probe.requests["request_lock"] == 10
    assert 3 <= probe.requests["renew_leases"] <= 5
    assert not cluster._connection.renewals


@connected
async def test_idle_workers_do_not_write_for_each_item(cluster: Cluster, probe: Probe) -> None:
    queue, done = cluster.queue("q", int), []

    async def work() -> None:
        with suppress(WaitTimeout):
            while True:
                done.append((await use(queue.take(wait=7))).item)

    workers = asyncio.gather(*(work() for _ in range(15)))
    for item in range(10):
        await asyncio.sleep(0.6)
        await queue.put(item)
    await workers
    assert done == [*range(10)]
    assert probe.requests["take"] < 75


@connected
async def test_workers_that_repeat_a_short_wait_do_not_write(
    cluster: Cluster, probe: Probe
) -> None:
    done: list[int] = []

    async def work() -> None:
        queue = cluster.queue("q", int)
        while len(done) < 10:
            with suppress(WaitTimeout):
                done.append((await use(queue.take(wait=0.5))).item)

    workers = asyncio.gather(*(work() for _ in range(15)))
    for item in range(10):
        await asyncio.sleep(0.6)
        await cluster.queue("q", int).put(item)
    await workers
    assert done == [*range(10)]
    assert probe.requests["take"] < 75


@connected
async def test_the_size_of_a_queue_and_the_result_of_put(cluster: Cluster, probe: Probe) -> None:
    queue = cluster.queue("q", int)
    with pytest.raises(WaitTimeout):
        await use(queue.take(wait=0))
    assert await queue.put(1, key="k")
    async with queue.take(wait=0):
        assert (await queue.put(2, key="k"), await queue.size()) == (True, 2)
        assert (await queue.put(3, key="k"), await queue.size()) == (False, 2)
    assert ((await use(queue.take(wait=0))).item, await queue.size()) == (3, 0)
    assert not probe.state.values


@pytest.mark.parametrize("end", ["done", "dead", "expired", "deleted"])
@connected
async def test_an_item_follows_the_taken_one_with_its_key(
    cluster: Cluster, probe: Probe, end: str
) -> None:
    queue = cluster.queue("q", str)
    await queue.put("old", key="k")
    with suppress(KeyError):
        async with queue.take():
            raise KeyError
    assert await queue.put("new", key="k", delay=10)
    due = probe.world.now + 10
    with suppress(KeyError, LeaseLost):
        async with queue.take(ttl=1, time_limit=1, max_attempts=2) as job:
            assert job.item == "old"
            if end == "dead":
                raise KeyError
            if end == "deleted":
                key = cast("OwnKey", job._own).key.replace(b"taken", b"items")
                await probe.call(Coordination.delete, DeleteRange(key))
            await asyncio.sleep(3 if end == "expired" else 0)
    job = await use(queue.take(wait=11))
    assert (job.item, job.attempt) == ("new", 1)
    assert probe.world.now == pytest.approx(due, abs=0.6)
    dead = [item.value for item in await queue.dead_letters.items()]
    assert dead == ["old"] * (end in ("dead", "expired"))
    assert len(probe.state.values) == len(dead)


@connected
async def test_a_lock_refuses_another_count_while_it_is_in_use(
    cluster: Cluster, probe: Probe
) -> None:
    for first, second in (1, 3), (3, 1):
        async with cluster.lock("a", count=first):
            with pytest.raises(ConfigError, match=f"with count={first}"):
                await use(cluster.lock("a", count=second, wait=0))
    async with cluster.lock("a", count=3):
        await probe.call(Coordination.grant, 60, 255)
        await probe.call(Coordination.put, Put(b"a/ff", lease=255))  # a client of etcd waits
        with pytest.raises(ConfigError, match="with count=1"):
            await use(cluster.lock("a", count=3))
        await probe.call(Coordination.revoke, 255)


@connected
async def test_a_watch_begins_with_its_call(cluster: Cluster, probe: Probe) -> None:
    values = cluster.map("m", int)
    await values.set("before", 1)
    watch = await values.watch()
    await values.set("after", 2)
    assert (await anext(watch)).key == "after"
    await watch.aclose()


@connected
async def test_a_single_try_finds_an_item_that_is_just_due(cluster: Cluster, probe: Probe) -> None:
    queue = cluster.queue("q", int)
    for item in range(3):
        await queue.put(item, delay=0.1)
        with pytest.raises(WaitTimeout):
            await use(queue.take(wait=0))
        await asyncio.sleep(0.1)
        assert (await use(queue.take(wait=0))).item == item


@connected
async def test_values_that_json_would_change(cluster: Any, probe: Probe) -> None:
    for kind, value in ((str, b"abc"), (float | None, math.inf), (list[float | None], [math.nan])):
        with pytest.raises(ConfigError, match="declared type"):
            await cluster.map("m", kind).set("k", value)


@connected
async def test_a_watch_after_a_version_of_another_cluster(cluster: Cluster, probe: Probe) -> None:
    for version in (await cluster.map("m", int).set("k", 1) + 1, 2**63):
        with pytest.raises(ChangesLost, match="has not reached"):
            await anext(await cluster.map("m", int).watch(after=version))


@connected
async def test_an_update_deletes_no_field(cluster: Any, probe: Probe) -> None:
    await cluster.map("m", dict[str, int]).set("k", {"x": 1, "y": 2})
    older = cluster.map("m", make_dataclass("Point", [("x", int)]))
    with pytest.raises(ConfigError, match="has `y`"):
        await older.update("k", lambda point: point)
    await older.set("k", await older.get("k"))
    assert (await older.update("k", lambda point: point)).x == 1


@connected
async def test_updates_back_off_and_end(cluster: Cluster, probe: Probe) -> None:
    hits = cluster.map("m", int)
    await asyncio.gather(*(hits.update("k", lambda n: (n or 0) + 1) for _ in range(40)))
    assert await hits.get("k") == 40
    assert probe.requests["write_item"] < 40 * 6
    with patch.object(hits, "_read", return_value=None), pytest.raises(WaitTimeout, match="'k'"):
        await hits.update("k", lambda _: 0, wait=1)


@connected
async def test_a_watch_resumes_within_a_revision(cluster: Cluster, probe: Probe) -> None:
    puts = tuple(TxnOp(put=Put(b"maps/m/%c" % key, b"1")) for key in b"bca")
    await probe.call(Coordination.txn, Txn((), puts))
    await probe.call(Coordination.delete, DeleteRange(ALL, ALL))
    last: Event[int] | int = 0
    for key in "bcaabc":
        last = await anext(await cluster.map("m", int).watch(after=last))
        assert last.key == key


@connected
async def test_a_version_with_several_changes_is_no_position(
    cluster: Cluster, probe: Probe
) -> None:
    values = cluster.map("m", int)
    events = await values.watch()
    puts = tuple(TxnOp(put=Put(b"maps/m/%c" % key, b"1")) for key in b"ab")
    await probe.call(Coordination.txn, Txn((), puts))
    first = await anext(events)
    ambiguous = await values.watch(after=first.version)
    exact = [await values.watch(), await values.watch(prefix="a", after=first.version)]
    _, version = await values.snapshot()
    exact.append(await cluster.map("m", int).watch(after=version))
    await values.set("again", 2)
    with pytest.raises(ChangesLost, match="pass the last event"):
        await anext(ambiguous)
    assert [(await anext(watch)).key for watch in exact] == ["again"] * 3


@connected
async def test_closing_ends_holders_and_waiters(cluster: Cluster, probe: Probe) -> None:
    tasks = [asyncio.create_task(use(cluster.lock("a"), 2)) for _ in range(2)]
    await asyncio.sleep(1)
    await cluster.__aexit__(None, None, None)
    errors = await asyncio.gather(*tasks, return_exceptions=True)
    assert {*map(type, errors)} == {LeaseLost, NodeStopped}
    await asyncio.sleep(1)


@connected
async def test_a_watch_orders_contenders_as_the_store_does(cluster: Cluster, probe: Probe) -> None:
    """A client of etcd can attach a lease to a key that is older than the leader's key."""
    election = cluster.election("e")
    leaders = election.watch()
    await probe.call(Coordination.put, Put(b"e/7", b"old"))
    assert await anext(leaders) is None
    async with cluster.lock("e"):
        await anext(leaders)
        await probe.call(Coordination.grant, 60, 7)
        await probe.call(Coordination.put, Put(b"e/7", b"old", lease=7))
        assert await asyncio.wait_for(anext(leaders), 5) == await election.leader() == "old"
        await probe.call(Coordination.revoke, 7)
    await leaders.aclose()


@connected
async def test_a_leader_is_cancelled_and_campaigns_again(cluster: Cluster, probe: Probe) -> None:
    election, tokens = cluster.election("e", ttl=2), []
    leaders = election.watch()
    assert await anext(leaders) is None

    async def work(lease: Lease) -> str | None:
        tokens.append(lease.token)
        if len(tokens) == 1:
            probe.world.network.isolate("client1")
            asyncio.get_running_loop().call_later(15, probe.world.heal)
            await asyncio.Event().wait()
        return await election.leader()

    assert await election.run(work, name="ann") == "ann"
    assert tokens[0] < tokens[1]
    assert [await anext(leaders) for _ in range(4)] == ["ann", None, "ann", None]
    await leaders.aclose()


@connected
async def test_versions_updates_and_ttl(cluster: Cluster, probe: Probe) -> None:
    hits = cluster.map("a", int)
    await cluster.map("a/b", str).set("c", "é")
    assert probe.state.values[b"maps/a%2Fb/c"].value == '"é"'.encode()
    first = await hits.set("k", 1, if_version=0, ttl=100)
    assert await hits.items() == [Item("k", 1, first)]
    for version in (0, 1):
        with pytest.raises(VersionConflict):
            await hits.delete("k", if_version=version)
    assert [await hits.delete("k", if_version=v) for v in (first, 0, None)] == [True, False, False]
    with pytest.raises(VersionConflict):
        await hits.delete("k", if_version=first)
    assert await hits.set("k", 1, ttl=100) > first
    for version in (0, first):
        with pytest.raises(VersionConflict):
            await hits.set("k", 2, if_version=version)
    await hits.set("k", 0, ttl=2)
    await asyncio.gather(*(hits.update("k", lambda n: (n or 0) + 1) for _ in range(5)))
    assert await hits.get("k") == 5
    await asyncio.sleep(3)
    assert await hits.get("k", "missing") == "missing"


@pytest.mark.parametrize("limit", ["_PAGE_KEYS", "_PAGE_BYTES"])
@connected
async def test_a_snapshot_has_one_revision_and_a_watch_continues_it(
    cluster: Cluster, probe: Probe, limit: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(state, limit, 2)
    values = cluster.map("m", int)
    wanted = [Item(f"k{n:02}", n, await values.set(f"k{n:02}", n)) for n in range(30)]
    await values.set("other", 0)
    reading = asyncio.create_task(values.snapshot(prefix="k"))
    await probe.world.until(lambda: probe.requests["page"] > 1)
    await values.delete("k29")
    assert not reading.done()
    items, version = await reading
    assert items == wanted
    assert await anext(await values.watch(after=version)) == Event("k29", None, version + 1, True)
    await probe.call(Coordination.compact, version)
    with pytest.raises(ChangesLost):
        await anext(await values.watch(after=1))


@connected
async def test_delay_key_retries_and_dead_letters(cluster: Cluster, probe: Probe) -> None:
    queue = cluster.queue("q", str)
    take = partial(queue.take, max_attempts=3, retry_delay=1)
    for item, key, delay in [
        ("replaced", "k", 3),
        ("late", "k", 0),
        ("a", None, 0),
        ("b", "b", 0),
    ]:
        await queue.put(item, key=key, delay=delay)
    assert [(await use(queue.take())).item for _ in range(2)] == ["a", "b"]
    for wait in (2.8, 0.9):
        with pytest.raises(WaitTimeout):
            await use(queue.take(wait=wait))
        with pytest.raises(KeyError):
            async with take(wait=1):
                raise KeyError
    with pytest.raises(LeaseLost):
        await use(take(ttl=1, time_limit=0.5), 2)
    assert [item.value for item in await queue.dead_letters.items()] == ["late"]
    await queue.put("again", key="k")
    slow = asyncio.create_task(use(queue.take(ttl=1, time_limit=0.5), 3))
    await asyncio.sleep(0.5)
    async with queue.take() as job:
        assert (job.item, job.attempt) == ("again", 2)
        with pytest.raises(LeaseLost):
            await slow


@connected
async def test_invalid_arguments_and_foreign_keys(cluster: Any, probe: Probe) -> None:
    for key in (b"maps/m/k", b"queue-timers/0x", b"queues/q/ready/x"):
        await probe.call(Coordination.put, Put(key, b"\xff"))
    calls: list[Callable[[], Any]] = [
        lambda: cluster.lock(""),
        lambda: use(cluster.lock("maps/m")),
        lambda: cluster.lock("queues"),
        lambda: cluster.election("queue-timers/0"),
        lambda: cluster.map("m", int).update("new", lambda _: 1, wait=-1),
        lambda: cluster.lock("a", ttl=float("nan")),
        lambda: cluster.lock("a", count=0),
        lambda: cluster.lock("a", wait=False),
        lambda: cluster.map("m", Probe),
        lambda: cluster.map("m", 5),
        lambda: cluster.map("m", int).set("k", "5"),
        lambda: cluster.map("m", int).get(5),
        lambda: cluster.map("m", int).get("k"),
        lambda: cluster.map("m", int).update("new", use),
        lambda: cluster.queue("q", int).put(1, delay=-1),
        lambda: cluster.election("e").run(repr),
        cluster.__aenter__,
    ]
    for call in calls:
        with pytest.raises(ConfigError):
            await call()
    with pytest.raises(WaitTimeout):
        await use(cluster.queue("q", int).take(wait=0))


@connected
async def test_each_parameter_rejects_invalid_values(cluster: Any, probe: Probe) -> None:
    numbers, queue = cluster.map("m", int), cluster.queue("q", int)
    required: dict[Any, list[object]] = {
        **{f: ["k"] for f in (cluster.lock, cluster.election, numbers.item, numbers.delete)},
        **{f: ["k", int] for f in (cluster.map, cluster.queue, numbers.update)},
        **{f: [] for f in (numbers.items, numbers.snapshot, numbers.watch, queue.take)},
        numbers.set: ["k", 1],
        queue.put: [1],
        cluster.election("e").watch: [],
        cluster.election("e").run: [use],
        connect: ["a:1"],
    }

    async def run(function: Any, position: int, name: str, bad: object) -> None:
        args = [bad if i == position else value for i, value in enumerate(required[function])]
        result = function(*args, **({name: bad} if position >= len(args) else {}))
        if isinstance(result, ClusterWatch):
            result = anext(result)
        await (result if inspect.isawaitable(result) else use(result))

    for function in required:
        for position, name in enumerate(inspect.signature(function).parameters):
            for bad in (object(), -1.5, float("nan"), [None], b"k", "\ud800"):
                with pytest.raises(ConfigError):
                    await run(function, position, name, bad)
    assert not probe.state.values


def periodic_job_of_the_guide() -> dict[str, Any]:
    """Return the names of the file that defines `periodically`."""
    names: dict[str, Any] = {}
    page = snippets(DOCS / "guides/coordination/elections.md")
    exec(next(code for _, code in page if "periodically" in code.co_names), names)
    return names


@pytest.mark.real
@pytest.mark.parametrize("repeat", [True, False])
@connected
async def test_the_periodic_job_of_the_guide(cluster: Cluster, probe: Probe, repeat: bool) -> None:
    names = periodic_job_of_the_guide()
    names["time"], periods = SimpleNamespace(time=lambda: probe.world.now), []

    async def job(period: int, lease: Lease) -> None:
        periods.append(period)
        if len(periods) == 2:
            probe.world.network.isolate("client1")
            asyncio.get_running_loop().call_later(11, probe.world.heal)
            await asyncio.Event().wait()

    workers = [names["periodically"](cluster, "report", 30, job, repeat=repeat) for _ in range(2)]
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(asyncio.gather(*workers), 65)
    assert periods == ([0, 1, 1, 2] if repeat else [0, 1, 2])


@pytest.mark.real
@connected
async def test_the_periodic_job_of_the_guide_continues_after_a_wrong_clock(
    cluster: Cluster, probe: Probe
) -> None:
    names = periodic_job_of_the_guide()
    periods: list[int] = []
    # The clock is corrected during the first job.
    names["time"] = SimpleNamespace(time=lambda: probe.world.now + (0 if periods else 3e8))

    async def job(period: int, lease: Lease) -> None:
        periods.append(period)

    worker = names["periodically"](cluster, "report", 30, job, repeat=False)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(worker, 65)
    assert periods == [10**7, 1, 2]
