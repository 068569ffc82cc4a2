"""The load test detects a watch that misses or repeats a value."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

from addons.objects.tests.robustness.load.workloads import WatchChecker


@pytest.mark.parametrize(
    ("delivered", "errors"),
    [
        ("ab", []),
        ("a", ["the watch missed an acknowledged value (1 times)"]),
        ("abb", ["the watch delivered a repeated or unknown value (1 times)"]),
    ],
)
async def test_a_watch_must_deliver_each_value_once(delivered: str, errors: list[str]) -> None:
    async def watch() -> AsyncIterator[str]:
        for value in delivered:
            yield value
        raise asyncio.CancelledError

    checker = WatchChecker()
    for value in "ab":
        await checker.write(value, asyncio.sleep(0))
    with pytest.raises(asyncio.CancelledError):
        await checker.follow(watch())
    assert checker.errors() == errors
