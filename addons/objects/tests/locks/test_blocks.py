"""Each `with` block owns one lease, in whichever way the program begins and ends it."""

from __future__ import annotations

import asyncio
from contextlib import (
    AsyncExitStack,
    suppress,
)
from typing import Any
from unittest.mock import patch

import pytest

from addons.objects.tests.locks.depot import use
from addons.objects.tests.locks.sites import Site, with_site
from raftify import ConfigError, DeadlineExceeded
from raftify_objects import LeaseLost, WaitTimeout
from raftify_objects.locks.backend import LOGGER
from raftify_objects.locks.waiting import _WaitLimit


@with_site
async def test_one_object_is_shared_by_tasks_but_is_not_reentrant(site: Site) -> None:
    lock = site.lock("a")
    async with lock:
        second = asyncio.create_task(use(lock))
        with pytest.raises(ConfigError, match="not reentrant"):
            await use(lock)
        await asyncio.sleep(0.2)
        assert not second.done()
    await second


@with_site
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


@with_site
async def test_a_task_can_wait_for_a_block_that_it_has_handed_over(site: Site) -> None:
    stack = AsyncExitStack()
    await stack.enter_async_context(site.lock("a"))
    closing = asyncio.create_task(stack.aclose())
    with patch.object(LOGGER, "warning") as warning:
        await use(site.lock("a"))
    assert "has entered it before" in warning.call_args.args[0]
    await closing


@with_site
async def test_a_plain_with_names_both_remedies(site: Site) -> None:
    lock: Any = site.lock("a")
    with pytest.raises(TypeError, match=r"`async with`.*raftify\.blocking"), lock:
        pass


@with_site
async def test_a_block_ends_only_its_lease_in_any_task(site: Site) -> None:
    shared = site.lock("a", ttl=2)
    stack = AsyncExitStack()

    async def dependency() -> Any:
        async with shared as held:
            yield held

    generator = dependency()
    await asyncio.ensure_future(anext(generator))
    await site.delete_all()  # so that two blocks are open
    second = await stack.enter_async_context(shared)
    with pytest.raises(LeaseLost):
        await anext(generator)  # in the task that has begun the second block
    await asyncio.sleep(5)
    assert not second.lost.is_set()
    await asyncio.create_task(stack.aclose())
    assert await site.count() == 0


@with_site
async def test_direct_calls_refuse_a_second_block(site: Site) -> None:
    shared = site.lock("a", ttl=2)
    await asyncio.create_task(shared.__aenter__())
    for second in (shared.__aenter__, lambda: use(shared)):
        with pytest.raises(ConfigError, match="which block ends"):
            await second()
    assert await site.count() == 1
    await shared.__aexit__(None, None, None)
    async with shared:
        with pytest.raises(ConfigError, match="which block ends"):
            await asyncio.create_task(shared.__aenter__())


@pytest.mark.parametrize("how", ["push", "callback"])
@with_site
async def test_a_kept_exit_method_ends_the_block_of_its_object(site: Site, how: str) -> None:
    stacks, held = [AsyncExitStack(), AsyncExitStack()], []
    for name, stack in zip("ab", stacks, strict=True):
        lock = site.lock(name, ttl=2)
        held.append(await lock.__aenter__())
        if how == "push":
            stack.push_async_exit(lock)
        else:
            stack.push_async_callback(lock.__aexit__, None, None, None)
    await stacks[0].aclose()
    await asyncio.sleep(5)
    assert [each.lost.is_set() for each in held] == [True, False]
    assert await site.count() == 1
    await stacks[1].aclose()


@with_site
async def test_a_refused_block_keeps_the_exit_method_of_the_first(site: Site) -> None:
    lock, stack = site.lock("a"), AsyncExitStack()
    for _ in range(2):
        with suppress(ConfigError):
            await lock.__aenter__()
            stack.push_async_callback(lock.__aexit__, None, None, None)
    await stack.aclose()
    assert await site.count() == 0


@with_site
async def test_a_direct_exit_ends_only_a_direct_block(site: Site) -> None:
    lock = site.lock("a")
    release = lock.__aexit__
    for _ in range(2):
        await lock.__aenter__()
        await release(None, None, None)
        assert await site.count() == 0
    async with lock as lease:
        with pytest.raises(ConfigError, match="which block ends"):
            await lock.__aexit__(None, None, None)
        assert not lease.lost.is_set()


@with_site
async def test_a_lease_without_an_owner_expires(site: Site) -> None:
    shared, stack = site.lock("a", ttl=2), AsyncExitStack()
    lease = await stack.enter_async_context(shared)
    del stack
    await asyncio.wait_for(lease.lost.wait(), 1)
    assert await site.count() == 1  # the code of the block may still run
    await use(site.other_lock("a", wait=2))
    await use(shared)


async def test_the_limit_of_a_wait_does_not_hide_the_unknown_outcome_of_a_request() -> None:
    with pytest.raises(DeadlineExceeded):
        async with _WaitLimit(60, "the lock was not free").applied():
            raise DeadlineExceeded("no response")
