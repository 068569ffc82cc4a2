"""Calls with an idempotency key."""

from __future__ import annotations

import itertools
import math
from dataclasses import dataclass
from random import Random
from typing import Annotated, Any

import pytest

from addons.objects.tests.support.stepper import Notes, Stepper
from raftify.callers import REQUEST, SESSION_PREFIX
from raftify.errors import ConfigError, OutcomeUnknown, UnsupportedCommand
from raftify_objects import Client, StoredAs, command
from raftify_objects.errors import CommandFailed, KeyReused
from raftify_objects.jobs.idempotency import KEY_SECONDS, key_header
from raftify_objects.leader.executor import Executor, ExecutorJob, Request
from raftify_objects.leader.sessions import Refusal
from raftify_objects.prefixes import KEY_PREFIX
from raftify_objects.state.definition import definition_of
from raftify_objects.store.memory import MemoryRecords
from raftify_objects.values.methods import is_failure


@dataclass
class Item:
    name: str


@dataclass
class NextItem:
    title: Annotated[str, StoredAs("name")]
    count: int = 1


class Orders(Notes):
    @command
    def order(self, items: list[Item], tags: set[int], sizes: dict[str, int]) -> int:
        return self.note("order")

    @command(raises=(IndexError,))
    def divide(self, position: int) -> float:
        return float(self.notes[position] / (len(self.notes) - 1))

    @command
    def large(self, size: int = 1_200_000) -> bytes:
        self.note("large")
        return bytes(size)


class NextOrders(Notes):
    @command
    def order(
        self,
        sizes: dict[str, int],
        labels: Annotated[set[int], StoredAs("tags")],
        items: list[NextItem],
        express: bool = False,
    ) -> int:
        return self.note("order")


def test_the_same_request_of_any_release_gets_the_first_result() -> None:
    leader, sizes = Stepper(Orders), {"a": 1, "b": 2}
    assert leader.call(Orders.order, [Item("x")], {0, 8}, sizes, key="k") == 1
    assert leader.call(Orders.order, sizes=sizes, tags={8, 0}, items=[Item("x")], key="k") == 1
    assert leader.call(Orders.order, [Item("x")], {0, 8}, {"b": 2, "a": 1}, key="k") == 1
    for leader.kind in Orders, NextOrders:
        assert leader.call(NextOrders.order, sizes, {0, 8}, [NextItem("x")], key="k") == 1
    for item, express in (NextItem("y"), False), (NextItem("x", 2), False), (NextItem("x"), True):
        with pytest.raises(KeyReused, match="earlier call of `order`"):
            leader.call(NextOrders.order, sizes, {0, 8}, [item], express, key="k")
    with pytest.raises(KeyReused):
        leader.call(Notes.note, 1, key="k")
    assert leader.call(Notes.note, 1, key="K") == 2


def test_only_a_declared_exception_is_stored() -> None:
    leader = Stepper(Orders)
    with pytest.raises(IndexError):
        leader.call(Orders.divide, 0, key="declared")
    leader.call(Notes.note, 4)
    before = leader.stored(b"")
    with pytest.raises(CommandFailed, match="ZeroDivisionError"):
        leader.call(Orders.divide, 0, key="k")
    with pytest.raises(UnsupportedCommand):
        leader.call(NextOrders.order, {}, set(), [], True, key="k")
    with pytest.raises(CommandFailed, match="a call with a key stores its result"):
        leader.call(Orders.large, key="k")
    assert leader.stored(b"") == before
    leader.call(Notes.note, 4)
    assert leader.call(Orders.divide, 0, key="k") == 4
    with pytest.raises(IndexError):
        leader.call(Orders.divide, 0, key="declared")


def test_above_the_limit_a_key_keeps_no_large_result_and_still_prevents_a_second_run(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("raftify_objects.jobs.idempotency._MAX_LARGE_BYTES", 50_000)
    leader, sizes = Stepper(Orders), {"a": 20_000, "b": 20_000, "dropped": 20_000, "small": 9_000}
    for day in 1, 2:  # the second one replaces expired keys that are not deleted yet
        for key, size in sizes.items():
            assert len(leader.call(Orders.large, size, key=key)) == size
        for key in "a", "b", "small":
            assert len(leader.call(Orders.large, sizes[key], key=key)) == sizes[key]
        with pytest.raises(OutcomeUnknown, match="has run, and does not run again"):
            leader.call(Orders.large, 20_000, key="dropped")
        assert len(leader.notes) == 4 * day
        assert sum(map(len, leader.stored(b"\0").values())) < 51_000
        leader.elapsed += KEY_SECONDS
    leader.wait(60)
    assert not leader.stored(b"\0")


def test_a_timeout_and_a_full_quota_are_not_stored() -> None:
    definition, numbers = definition_of(Orders), itertools.count(1)
    executor = Executor(definition, MemoryRecords().reader, lambda: 0.0)

    def send(session: int, data: bytes, space: int = 1 << 20, failure: str = "") -> Any:
        number = next(numbers)
        request = Request(REQUEST.pack(SESSION_PREFIX, session, number, 0) + data, 0, 0, failure)
        return executor.run(ExecutorJob((1, number), "uid", 0, False, space, [request])).results[0]

    method, session = definition.commands["note"], int.from_bytes(send(0, b""))
    call = key_header("k") + method.encode_call((0,), {})
    assert is_failure(send(session, call, failure="it has exceeded its time limit"))
    assert send(session, call, space=0) is Refusal.QUOTA
    assert [method.decode_result(send(session, call, space)) for space in (1000, 0)] == [1, 1]


def test_a_key_prevents_a_second_run_for_24_hours() -> None:
    leader = Stepper(Orders)
    assert leader.call(Notes.note, 0, key="k") == 1
    leader.now += 7 * 24 * 3600  # the next leader has a wrong clock
    for seconds in [3600] * 23 + [3599]:
        leader.wait(seconds)
        assert leader.call(Notes.note, 0, key="k") == 1
    assert leader.notes == [0]


def test_keys_expire_in_elapsed_time_and_are_deleted_in_steps() -> None:
    leader = Stepper(Orders)
    for number in range(130):
        leader.call(Notes.note, 0, key=f"{number}")
    leader.now += 10 * KEY_SECONDS
    assert leader.wait(KEY_SECONDS - 1).next_elapsed == KEY_SECONDS + 60
    assert leader.call(Notes.note, 0, key="0") == 1
    leader.wait(1)
    assert leader.call(Notes.note, "other", key="0") == 131
    assert leader.wait(60).next_elapsed == leader.elapsed
    leader.wait()
    assert len(leader.stored(b"\0")) == 2
    assert leader.call(Notes.note, "other", key="0") == 131
    leader.wait(KEY_SECONDS)
    assert (leader.wait().next_elapsed, leader.stored(b"\0")) == (math.inf, {})


def test_keys_are_deleted_at_the_microsecond_that_the_claim_names() -> None:
    """Otherwise the claims would repeat without a pause while a virtual clock stands still."""
    leader, random = Stepper(Orders), Random(0)
    for _ in range(30):
        leader.elapsed += random.random()
        leader.call(Notes.note, 0, key="k")
        leader.elapsed = round(leader.claim().next_elapsed, 6)
        leader.claim()
        assert not leader.stored(b"\0")


def test_forged_bytes_fail_alone() -> None:
    leader, random = Stepper(Orders), Random(0)
    call = definition_of(Orders).commands["order"].encode_call(([Item("x")], {1}, {"a": 1}), {})
    header, note = key_header("k"), b"\x92\xa4note\x81\xa5value"
    forged = [(header + call)[:end] for end in range(1, len(header + call))]
    forged += [
        header + header + call,
        KEY_PREFIX + b"\xff" + call,
        header + note + b"\x91" * 5000 + b"\0",
    ]
    forged += [header + note + value for value in (b"\xd4\x7f\0", b"\x81\x80\0", b"\xa1\xff")]
    assert all(is_failure(leader.send(data)) for data in forged)
    assert not leader.stored(b"")
    for _ in range(300):
        data = bytearray(call)
        data[random.randrange(7, len(data))] = random.randrange(256)
        leader.send(header + data)


@pytest.mark.parametrize("key", ["", "é" * 128, "\ud800", b"k"], ids=range(4))
def test_an_invalid_key_is_refused(key: Any) -> None:
    with pytest.raises(ConfigError if isinstance(key, str) else TypeError, match=r"^key "):
        Client(Orders, cluster="a:1").with_options(key=key)
