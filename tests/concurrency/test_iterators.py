"""ClosableIterator with several tasks."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

from raftify.concurrency.tasks import ClosableIterator
from raftify.errors import ConfigError


async def test_a_second_waiting_task_is_refused_and_does_not_disturb_the_first() -> None:
    has_begun, gate = asyncio.Event(), asyncio.Event()

    async def values() -> AsyncIterator[int]:
        has_begun.set()
        await gate.wait()
        yield 1

    iterator = ClosableIterator(values())
    first = asyncio.create_task(iterator.__anext__())
    await has_begun.wait()
    with pytest.raises(ConfigError):
        await anext(iterator)
    gate.set()
    assert await first == 1
    await iterator.aclose()
