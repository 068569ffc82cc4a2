"""The lock of a `State` class and that of the coordination service have the same behaviour."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Iterator
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    AsyncExitStack,
    suppress,
)
from dataclasses import dataclass
from itertools import chain, cycle, repeat
from typing import Any
from unittest.mock import patch

import pytest

from raftify import ConfigError, Lease, LeaseLost, Rejected, WaitTimeout
from raftify.errors import DeadlineExceeded, Overloaded
from raftify.objects.locks.backend import LOGGER
from raftify.testing.simulation import LinkConditions, SimulatedCluster
from tests.objects.locks.depot import Depot, client_of, use
from tests.support.states import Members, replicated


@dataclass
class Site:
    """Two clients of one cluster. `lock` belongs to the host "client1", and `close` ends it."""

    world: SimulatedCluster[Any]
    lock: Callable[..., AbstractAsyncContextManager[Lease]]
    other_lock: Callable[..., AbstractAsyncContextManager[Lease]]
    count: Callable[[], Awaitable[int]]
    delete_all: Callable[[], Awaitable[object]]
    close: Callable[[], Awaitable[object]]


Scenario = Callable[[Site], Awaitable[None]]


@replicated(Depot, 1, invariants=False, proposal_timeout=1.0)
async def in_a_class(members: Members, scenario: Scenario) -> None:
    async with client_of(members) as first, client_of(members) as second:
        site = Site(
            members.cluster,
            first.lock,
            second.lock,
            lambda: second.read(Depot.contenders),
            lambda: second.call(Depot.break_locks),
            first._end_locks,
        )
        await asyncio.wait_for(scenario(site), 60)


def both_kinds(scenario: Scenario) -> Callable[..., None]:
    def test(run: Callable[..., None]) -> None:
        run(scenario=scenario)

    mark = pytest.mark.parametrize("run", [in_a_class], ids=["class"])
    marked: Callable[..., None] = mark(test)
    return marked


@both_kinds
async def test_invalid_arguments(site: Site) -> None:
    names: list[Any] = ["", None, b"a", "\ud800"]
    for name in names:
        with pytest.raises(ConfigError, match="name"):
            site.lock(name)
    for option in ("ttl", "wait"):
        for value in (-1, math.inf, math.nan, True, "1"):
            with pytest.raises(ConfigError, match=option):
                site.lock("a", **{option: value})


@both_kinds
async def test_the_order_of_the_requests_is_kept(site: Site) -> None:
    tokens = []
    inside = []

    async def work(number: int) -> None:
        await asyncio.sleep(number / 20)
        async with (site.lock if number % 3 else site.other_lock)("a", ttl=1) as lease:
            inside.append(number)
            tokens.append(lease.token)
            await asyncio.sleep(0 if number else 2)  # longer than the TTL
            assert inside[-1] == number
            assert not lease.lost.is_set()
        assert lease.lost.is_set()

    start = site.world.now
    await asyncio.gather(*map(work, range(8)))
    assert inside == [*range(8)]
    assert tokens == sorted({*tokens})
    assert site.world.now - start < 2.3  # no waiter has polled
    assert await site.count() == 0


@both_kinds
async def test_wait_limits_only_the_wait_for_others(site: Site) -> None:
    async with site.other_lock("a", wait=0):
        await use(site.lock("b", wait=0))
        for wait in (0, 1):
            start = site.world.now
            with pytest.raises(WaitTimeout, match=f"'a' was not free within {wait} s"):
                await use(site.lock("a", wait=wait))
            assert site.world.now - start == pytest.approx(wait, abs=0.1)
            assert await site.count() == 1


@both_kinds
async def test_one_object_is_shared_by_tasks_but_is_not_reentrant(site: Site) -> None:
    lock = site.lock("a")
    async with lock:
        second = asyncio.create_task(use(lock))
        with pytest.raises(ConfigError, match="not reentrant"):
            await use(lock)
        await asyncio.sleep(0.2)
        assert not second.done()
    await second


@both_kinds
async def test_a_cancellation_at_any_time_leaves_nothing(site: Site) -> None:
    for step in range(15):
        tasks = asyncio.gather(use(site.lock("a")), use(site.lock("a")))
        with suppress(TimeoutError):
            await asyncio.wait_for(tasks, step / 750)
        await asyncio.sleep(0.1)
        assert await site.count() == 0


@both_kinds
async def test_a_holder_sees_its_loss_before_the_next_one_begins(site: Site) -> None:
    await use(site.lock("a"))
    with pytest.raises(LeaseLost, match="ended before the block"):  # noqa: PT012 - its end raises
        async with site.lock("a", ttl=1) as first:
            site.world.network.isolate("client1")
            start = site.world.now
            async with site.other_lock("a") as second:
                assert first.lost.is_set()
                assert second.token > first.token
                assert 0.9 < site.world.now - start < 2


def delay_renewals(lease: Lease, delays: Iterator[float]) -> AbstractContextManager[object]:
    """In the block, the response to each renewal takes the next of `delays`, in seconds."""
    renew = lease._connection.renew

    async def delayed(records: list[Any], timeout: float) -> list[Any]:
        delay = next(delays)
        renewed = await renew(records, timeout)
        await asyncio.sleep(min(delay, timeout))
        if delay > timeout:
            raise DeadlineExceeded("the response is too late")
        return renewed

    return patch.object(lease._connection, "renew", delayed)


@both_kinds
async def test_each_renewal_can_take_half_of_the_ttl(site: Site) -> None:
    async with site.lock("a", ttl=2) as lease:
        with delay_renewals(lease, repeat(1)):
            await asyncio.sleep(10)
        assert not lease.lost.is_set()
    start = site.world.now
    await site.close()
    assert site.world.now == start  # no attempt has outlasted the lease


@both_kinds
async def test_a_renewal_that_hangs_leaves_time_for_another_one(site: Site) -> None:
    async with site.lock("a", ttl=2) as lease:
        with delay_renewals(lease, cycle([math.inf, 0.4])):
            await asyncio.sleep(10)
        assert not lease.lost.is_set()


@pytest.mark.slow
@both_kinds
async def test_a_timeout_starts_a_renewal_although_another_one_hangs(site: Site) -> None:
    for delay in (0, 0.03, 0.05, 0.07, 0.09):
        async with site.lock("a", ttl=2) as lease:
            with delay_renewals(lease, chain([delay, delay, math.inf, math.inf], repeat(delay))):
                await asyncio.sleep(5)
            assert not lease.lost.is_set(), delay


@both_kinds
async def test_a_lease_survives_a_leader_whose_responses_take_40_percent(site: Site) -> None:
    async with site.lock("a", ttl=2) as lease:
        await asyncio.sleep(1)  # the first renewal can register a session
        site.world.network.set_link("n1", "client1", LinkConditions(delay=0.8))
        await asyncio.sleep(10)
        assert not lease.lost.is_set()


@both_kinds
async def test_an_overtaken_renewal_does_not_shorten_the_lease(site: Site) -> None:
    async with site.lock("a", ttl=2) as lease:
        # The first two attempts begin after 0.6 s and 1.4 s. The second one ends first.
        with delay_renewals(lease, chain([1, 0], repeat(math.inf))):
            await asyncio.sleep(3.1)
        assert not lease.lost.is_set()


@both_kinds
async def test_a_loss_names_the_error_of_the_renewal_unless_a_later_one_worked(site: Site) -> None:
    async def lose(delays: Iterator[float]) -> None:
        async with site.lock("a", ttl=2) as lease:
            with delay_renewals(lease, delays):
                await asyncio.sleep(2.2)
                await site.delete_all()

    with pytest.raises(LeaseLost, match="A renewal has failed: the response is too late"):
        await lose(repeat(math.inf))
    with pytest.raises(LeaseLost, match=r"check the result .* use a larger `ttl`$"):
        await lose(cycle([math.inf, 0]))


@both_kinds
async def test_a_waiter_logs_why_it_has_lost_its_place(site: Site) -> None:
    async with site.lock("b", ttl=60) as lease, site.other_lock("a"):
        with (
            delay_renewals(lease, repeat(math.inf)),
            patch.object(LOGGER, "warning") as warning,
            pytest.raises(WaitTimeout),
        ):
            await use(site.lock("a", ttl=2, wait=3))
    message, cause = warning.call_args.args
    assert "lost its place" in message
    assert cause.endswith("A renewal has failed: the response is too late")


@both_kinds
async def test_a_lease_survives_a_short_overload_with_few_attempts(site: Site) -> None:
    async with site.lock("a", ttl=2) as lease:
        with patch.object(lease._connection, "renew", side_effect=Overloaded("full")) as renew:
            await asyncio.sleep(1.55)
        assert renew.call_count == 10  # one in each twentieth of the TTL, from 0.6 s on
        await asyncio.sleep(3)
        assert not lease.lost.is_set()


@both_kinds
async def test_a_deletion_ends_the_holder_and_moves_the_waiter(site: Site) -> None:
    with pytest.raises(LeaseLost):  # noqa: PT012 - the end of the block raises it
        async with site.lock("a") as lease:
            waiter = asyncio.create_task(use(site.other_lock("a")))
            await asyncio.sleep(0.2)
            await site.delete_all()
            await asyncio.wait_for(asyncio.gather(lease.lost.wait(), waiter), 0.3)


@both_kinds
async def test_a_loss_at_the_end_is_raised_unless_the_block_has_failed(site: Site) -> None:
    async def lose(error: Exception | None) -> None:
        async with site.lock("a"):
            await site.delete_all()
            if error:
                raise error

    with pytest.raises(LeaseLost):
        await lose(None)
    with pytest.raises(KeyError):
        await lose(KeyError())


@both_kinds
async def test_a_failed_release_is_no_loss_and_is_repeated(site: Site) -> None:
    async with site.lock("a", ttl=3600):
        site.world.network.isolate("client1")
    assert await site.count() == 1
    site.world.network.heal()
    await use(site.other_lock("a", wait=10))


@both_kinds
async def test_a_request_with_a_limit_fails_without_a_cluster(site: Site) -> None:
    site.world.network.isolate("client1")
    with pytest.raises(Rejected):
        await use(site.lock("a", wait=5))


@both_kinds
async def test_the_end_of_the_connection_is_a_loss_but_no_release(site: Site) -> None:
    lock = site.lock("a", ttl=1)
    lease = await lock.__aenter__()
    await site.close()
    assert lease.lost.is_set()
    assert await site.count() == 1
    await use(site.other_lock("a", wait=2))


@both_kinds
async def test_a_nested_block_of_the_same_name_raises_unless_its_wait_can_end(site: Site) -> None:
    async with site.lock("a"):
        with pytest.raises(ConfigError, match="'a' is not reentrant"):
            await use(site.lock("a"))
        with pytest.raises(WaitTimeout):
            await use(site.lock("a", wait=0.1))
        await use(site.lock("b"))
        other_task = asyncio.create_task(use(site.lock("a")))
        await asyncio.sleep(0.1)
    await other_task
    with pytest.raises(LeaseLost):  # noqa: PT012 - the end of the block raises it
        async with site.lock("a") as lease:
            await site.delete_all()
            await lease.lost.wait()
            await use(site.lock("a"))


@both_kinds
async def test_a_task_can_wait_for_a_block_that_it_has_handed_over(site: Site) -> None:
    stack = AsyncExitStack()
    await stack.enter_async_context(site.lock("a"))
    closing = asyncio.create_task(stack.aclose())
    with patch.object(LOGGER, "warning") as warning:
        await use(site.lock("a"))
    assert "has entered it before" in warning.call_args.args[0]
    await closing


@both_kinds
async def test_a_plain_with_names_both_remedies(site: Site) -> None:
    lock: Any = site.lock("a")
    with pytest.raises(TypeError, match=r"`async with`.*raftify\.blocking"), lock:
        pass
