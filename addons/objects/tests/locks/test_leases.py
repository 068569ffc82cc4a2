"""The order of the contenders of a lock, and the renewal, loss and release of their leases."""

from __future__ import annotations

import asyncio
import math
import sys
import time
from collections.abc import Awaitable, Iterator
from contextlib import AbstractContextManager, suppress
from itertools import chain, cycle, repeat
from typing import Any
from unittest.mock import patch

import pytest

from addons.objects.tests.locks.depot import use
from addons.objects.tests.locks.sites import Site, with_site
from raftify import ConfigError, NodeStopped, OutcomeUnknown, Rejected
from raftify.errors import DeadlineExceeded, Overloaded
from raftify.testing.simulation import LinkConditions
from raftify.testing.simulation.cluster import virtual_time
from raftify_objects import LeaseLost, WaitTimeout
from raftify_objects.locks import lease as leases
from raftify_objects.locks.backend import LOGGER


@with_site
async def test_invalid_arguments(site: Site) -> None:
    names: list[Any] = ["", None, b"a", "\ud800"]
    for name in names:
        with pytest.raises(ConfigError if isinstance(name, str) else TypeError, match="name"):
            site.lock(name)
    for option in ("ttl", "wait"):
        for value in (-1, math.inf, math.nan, True, "1"):
            with pytest.raises(ConfigError, match=option):
                site.lock("a", **{option: value})


@with_site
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


@with_site
async def test_wait_limits_only_the_wait_for_others(site: Site) -> None:
    async with site.other_lock("a", wait=0):
        await use(site.lock("b", wait=0))
        for wait in (0, 1):
            start = site.world.now
            with pytest.raises(WaitTimeout, match=f"'a' was not free within {wait} s"):
                await use(site.lock("a", wait=wait))
            assert site.world.now - start == pytest.approx(wait, abs=0.1)
            assert await site.count() == 1


@with_site
async def test_a_cancellation_at_any_time_leaves_nothing(site: Site) -> None:
    for step in range(15):
        tasks = asyncio.gather(use(site.lock("a")), use(site.lock("a")))
        with suppress(TimeoutError):
            await asyncio.wait_for(tasks, step / 750)
        await asyncio.sleep(0.1)
        assert await site.count() == 0


@with_site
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


def delay_renewals(delays: Iterator[float]) -> AbstractContextManager[object]:
    """In the block, the response to each renewal takes the next of `delays`, in seconds."""
    renew = leases._send_renewal

    async def delayed(records: list[Any], timeout: float) -> list[Any]:
        delay = next(delays)
        renewed = await renew(records, timeout)
        await asyncio.sleep(min(delay, timeout))
        if delay > timeout:
            raise DeadlineExceeded("the response is too late")
        return renewed

    return patch.object(leases, "_send_renewal", delayed)


@with_site
async def test_each_renewal_can_take_half_of_the_ttl(site: Site) -> None:
    async with site.lock("a", ttl=2) as lease:
        with delay_renewals(repeat(1)):
            await asyncio.sleep(10)
        assert not lease.lost.is_set()
    start = site.world.now
    await site.close()
    assert site.world.now == start  # no attempt has outlasted the lease


@with_site
async def test_a_renewal_that_hangs_leaves_time_for_another_one(site: Site) -> None:
    async with site.lock("a", ttl=2) as lease:
        with delay_renewals(cycle([math.inf, 0.4])):
            await asyncio.sleep(10)
        assert not lease.lost.is_set()


@pytest.mark.slow
@with_site
async def test_a_timeout_starts_a_renewal_although_another_one_hangs(site: Site) -> None:
    for delay in (0, 0.03, 0.05, 0.07, 0.09):
        async with site.lock("a", ttl=2) as lease:
            with delay_renewals(chain([delay, delay, math.inf, math.inf], repeat(delay))):
                await asyncio.sleep(5)
            assert not lease.lost.is_set(), delay


@with_site
async def test_a_lease_survives_a_leader_whose_responses_take_40_percent(site: Site) -> None:
    async with site.lock("a", ttl=2) as lease:
        await asyncio.sleep(1)  # the first renewal can register a session
        site.world.network.set_link("n1", "client1", LinkConditions(delay=0.8))
        await asyncio.sleep(10)
        assert not lease.lost.is_set()


@with_site
async def test_an_overtaken_renewal_does_not_shorten_the_lease(site: Site) -> None:
    async with site.lock("a", ttl=2) as lease:
        # The first two attempts begin after 0.6 s and 1.4 s. The second one ends first.
        with delay_renewals(chain([1, 0], repeat(math.inf))):
            await asyncio.sleep(3.1)
        assert not lease.lost.is_set()


@with_site
async def test_a_loss_names_the_error_of_the_renewal_unless_a_later_one_worked(site: Site) -> None:
    async def lose(delays: Iterator[float]) -> None:
        async with site.lock("a", ttl=2):
            with delay_renewals(delays):
                await asyncio.sleep(2.2)
                await site.delete_all()

    with pytest.raises(LeaseLost, match="A renewal has failed: the response is too late"):
        await lose(repeat(math.inf))
    with pytest.raises(LeaseLost, match=r"check the result .* use a larger `ttl`$"):
        await lose(cycle([math.inf, 0]))


@with_site
async def test_a_waiter_logs_why_it_has_lost_its_place(site: Site) -> None:
    async with site.other_lock("a", ttl=60):
        with (
            delay_renewals(repeat(math.inf)),
            patch.object(LOGGER, "warning") as warning,
            pytest.raises(WaitTimeout),
        ):
            await use(site.lock("a", ttl=2, wait=3))
    message, cause = warning.call_args.args
    assert "lost its place" in message
    assert cause.endswith("A renewal has failed: the response is too late")


@with_site
async def test_a_lease_survives_a_short_overload_with_few_attempts(site: Site) -> None:
    async with site.lock("a", ttl=2) as lease:
        with patch.object(leases, "_send_renewal", side_effect=Overloaded("full")) as renew:
            await asyncio.sleep(1.55)
        assert renew.call_count == 10  # one in each twentieth of the TTL, from 0.6 s on
        await asyncio.sleep(3)
        assert not lease.lost.is_set()


@with_site
async def test_a_deletion_ends_the_holder_and_moves_the_waiter(site: Site) -> None:
    with pytest.raises(LeaseLost):  # noqa: PT012 - the end of the block raises it
        async with site.lock("a") as lease:
            waiter = asyncio.create_task(use(site.other_lock("a")))
            await asyncio.sleep(0.2)
            await site.delete_all()
            await asyncio.wait_for(asyncio.gather(lease.lost.wait(), waiter), 0.3)


@with_site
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


@with_site
async def test_a_failed_release_is_no_loss_and_is_repeated(site: Site) -> None:
    async with site.lock("a", ttl=3600):
        site.world.network.isolate("client1")
    assert await site.count() == 1
    site.world.network.heal()
    await use(site.other_lock("a", wait=10))


@with_site
async def test_a_request_with_a_limit_fails_without_a_cluster(site: Site) -> None:
    site.world.network.isolate("client1")
    with pytest.raises(Rejected):
        await use(site.lock("a", wait=5))


@with_site
async def test_the_end_of_the_connection_is_a_loss_but_no_release(site: Site) -> None:
    lock = site.lock("a", ttl=1)
    lease = await lock.__aenter__()
    await site.close()
    assert lease.lost.is_set()
    assert await site.count() == 1
    await use(site.other_lock("a", wait=2))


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


@with_site
async def test_a_suspend_of_the_machine_is_a_loss(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(leases, "_suspended_seconds", lambda: 0)
    with pytest.raises(LeaseLost):  # noqa: PT012 - the end of the block raises it
        async with site.lock("a") as held:
            await asyncio.sleep(0.01)  # between two checks, and between two renewals
            monkeypatch.setattr(leases, "_suspended_seconds", lambda: 10)
            await asyncio.wait_for(held.lost.wait(), 0.3)


@with_site
async def test_both_sides_count_the_ttl_from_the_last_successful_renewal(site: Site) -> None:
    renew = leases._send_renewal
    sent: list[float] = []

    async def succeed_once(batch: list[leases.Lease], timeout: float) -> list[int]:
        if sent:
            raise OutcomeUnknown("the connection broke")
        sent.append(site.world.now)
        tokens = await renew(batch, timeout)
        await asyncio.sleep(2)
        return tokens

    async def time_after(event: Awaitable[object]) -> float:
        await event
        return site.world.now

    with patch.object(leases, "_send_renewal", succeed_once), suppress(LeaseLost):
        async with site.lock("a", ttl=10) as held:
            loss = asyncio.create_task(time_after(held.lost.wait()))
            passed_on = await time_after(use(site.other_lock("a", ttl=3600)))
    assert await loss - sent[0] == pytest.approx(9.9)
    assert 10 <= passed_on - sent[0] < 11


@with_site
async def test_one_call_renews_all_waiters(site: Site) -> None:
    with patch.object(leases, "_send_renewal", wraps=leases._send_renewal) as renew:
        held, *_ = await asyncio.gather(*(use(site.lock("a", ttl=2), 0.3) for _ in range(10)))
    assert 3 <= renew.call_count <= 5
    assert not held._lease.backend.renewals


@with_site
async def test_the_end_of_the_connection_withdraws_a_running_request(site: Site) -> None:
    entering = asyncio.create_task(use(site.lock("a")))
    await asyncio.sleep(0)
    await site.close()
    with pytest.raises(NodeStopped):
        await entering
    assert await site.count() == 0


@with_site
async def test_the_end_of_the_connection_ends_holders_and_waiters(site: Site) -> None:
    tasks = [asyncio.create_task(use(site.lock("a"), 2)) for _ in range(2)]
    await asyncio.sleep(1)
    await site.close()
    errors = await asyncio.gather(*tasks, return_exceptions=True)
    assert {*map(type, errors)} == {LeaseLost, NodeStopped}


@with_site
async def test_a_request_without_a_response_is_withdrawn_after_the_outage(
    site: Site, caplog: pytest.LogCaptureFixture
) -> None:
    def isolate(*_: object) -> None:
        site.world.network.isolate("client1")

    during_the_command = patch("raftify_objects.state.bases.locks._continue_search", isolate)
    with during_the_command, pytest.raises(OutcomeUnknown):
        await use(site.lock("a", ttl=600, wait=0))
    await asyncio.sleep(60)
    assert await site.count() == 1
    assert caplog.text.count("cannot release") == 1
    site.world.heal()
    await asyncio.sleep(10)
    assert await site.count() == 0
