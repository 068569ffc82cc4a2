"""The checks of the load test find lost writes and unreadable keys."""

from __future__ import annotations

import asyncio
import random
from typing import cast
from unittest.mock import Mock

import pytest

from examples.support.children import Child, ChildFailed
from tests.robustness.load.__main__ import client_errors
from tests.robustness.load.traffic import Traffic

pytestmark = pytest.mark.slow


class FakeNode:
    """Returns the values of keys. The first `failures[key]` reads of a key fail."""

    def __init__(self, values: dict[str, str], failures: dict[str, int]) -> None:
        self._values = values
        self._failures = failures

    async def call(self, command: str, key: str, *_: object, timeout: float) -> str | None:
        await asyncio.sleep(0)
        if self._failures.get(key, 0):
            self._failures[key] -= 1
            raise ChildFailed("NoLeader", "", rejected=True, outcome_unknown=False)
        return self._values.get(key)


def traffic_on(values: dict[str, str], failures: dict[str, int]) -> Traffic:
    """Return a load generator with acknowledged writes of "1" to the keys "a" and "b"."""
    node = cast("Child", FakeNode(values, failures))
    traffic = Traffic(Mock(), lambda: [node], writes=1, reads=1, source=random.Random(1))
    for key in ("a", "b"):
        traffic.expected.begin(key, "1")
        traffic.expected.acknowledge(key, "1", 0, 1)
    return traffic


async def test_final_reads_are_retried_and_not_counted() -> None:
    traffic = traffic_on({"a": "1", "b": "1"}, {"b": 2})
    await traffic.read_all()
    assert client_errors(traffic, {}, "") == []
    assert traffic.errors["read: NoLeader"] == 2
    assert not traffic.done["read"]


async def test_concurrent_reads_are_counted() -> None:
    traffic = traffic_on({}, {})
    await asyncio.gather(*(traffic._read() for _ in range(5)))
    assert traffic.done["read"] == 5


async def test_lost_write_is_found_after_a_failed_read() -> None:
    traffic = traffic_on({"a": "1"}, {"b": 1})
    await traffic.read_all()
    assert client_errors(traffic, {}, "") == [
        "1 reads returned a wrong value: b returned None, expected one of ['1']"
    ]


async def test_unreadable_key_is_an_error() -> None:
    traffic = traffic_on({"a": "1", "b": "1"}, {"b": 1 << 30})
    await traffic.read_all(timeout=0.3)
    assert client_errors(traffic, {}, "") == ["1 keys could not be read at the end: ['b']"]
