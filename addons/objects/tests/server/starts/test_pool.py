"""A pool of children without processes, on virtual time."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from raftify.concurrency.tasks import settle
from raftify.errors import CodeUnavailable
from raftify.testing.simulation.cluster import virtual_time
from raftify_objects.server.child import ChildKind
from raftify_objects.server.children import Pool


async def import_for_30_seconds() -> Any:
    await asyncio.sleep(30)
    return Mock(kind=None, ending=None, has_exited=lambda: False)


@asynccontextmanager
async def filled(pool: Pool) -> AsyncIterator[Pool]:
    task = asyncio.create_task(pool.fill())
    try:
        yield pool
    finally:
        await settle(task)


@virtual_time
async def test_children_start_one_at_a_time_and_the_commands_get_the_first() -> None:
    now = asyncio.get_running_loop().time
    start = now()

    async def seconds_for(kind: ChildKind) -> int:
        await pool.take(kind)
        return round(now() - start)

    async with filled(Pool(import_for_30_seconds, keeps_spare=True)) as pool:
        kinds = ChildKind.QUERIES, ChildKind.QUERIES, ChildKind.COMMANDS
        assert await asyncio.gather(*map(seconds_for, kinds)) == [60, 90, 30]


@pytest.mark.parametrize("error", [OSError("no memory"), RuntimeError("can't start new thread")])
@virtual_time
async def test_failed_starts_have_growing_delays_whatever_the_callers_do(error: Exception) -> None:
    start = AsyncMock(side_effect=error)
    async with filled(Pool(start, keeps_spare=False)) as pool:
        for _ in range(100):
            with pytest.raises(CodeUnavailable, match=str(error)):
                await pool.take(ChildKind.EFFECTS)
            await asyncio.sleep(0.1)
        assert start.call_count == 6
        start.side_effect = import_for_30_seconds
        await asyncio.sleep(40)
        assert not pool.problem


@virtual_time
async def test_a_cancelled_caller_loses_no_child() -> None:
    pool = Pool(import_for_30_seconds, keeps_spare=False)
    caller = asyncio.create_task(pool.take(ChildKind.EFFECTS))
    child = await pool.start()
    pool.put(child)
    await settle(caller)
    assert await asyncio.wait_for(pool.take(ChildKind.EFFECTS), 1) is child
