"""Checking a history with a known order of the writes, which may be wrong."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from random import Random
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftify.testing.history import CheckResult, Model, Operation, Outcome, check
from raftify.testing.history.search import Budget, WitnessOrder
from tests.testing.history.histories import (
    KV,
    QUEUE,
    brute_force,
    is_linearization,
    ok,
    possibly_invalid_operations,
    unknown,
)


def linearization_of(
    operations: Sequence[Operation], write_order: Sequence[Operation], model: Model[Any]
) -> tuple[Operation, ...] | None:
    found = WitnessOrder(operations, write_order, model, Budget(10_000)).linearization()
    return None if found is None else tuple(operation for operation, _ in found)


def brute_force_write_order(
    operations: Sequence[Operation], write_order: Sequence[Operation], model: Model[Any]
) -> bool:
    """Return True if there is a linearization with this order of writes. Tries all orders."""
    rest = [each for each in operations if each not in write_order and each.outcome is Outcome.OK]
    for order in itertools.permutations([*write_order, *rest]):
        if [each for each in order if each in write_order] != list(
            write_order
        ) or not is_linearization(order, model):
            continue
        state = model.initial()
        for each in order:
            next_state, _ = model.apply(state, each.input)
            if each in rest and next_state != state:
                break
            state = next_state
        else:
            return True
    return False


def random_write_order(random: Random, operations: Sequence[Operation]) -> list[Operation]:
    """Return some of the operations, in an order that is often correct."""
    write_order = random.sample(operations, random.randint(0, len(operations)))
    if random.random() < 0.7:
        write_order.sort(key=lambda each: each.called)
    return write_order


READS = [("get", "key 0"), ("empty", "queue 0")]


@pytest.mark.slow
@pytest.mark.parametrize("model", [KV, QUEUE], ids=["key-value", "queue"])
@given(seed=st.integers(0, 1 << 32))
@settings(max_examples=150)
def test_write_order_does_not_change_the_result(model: Model[Any], seed: int) -> None:
    random = Random(seed)
    operations = possibly_invalid_operations(random, model)
    write_order = random_write_order(random, operations)
    if random.random() < 0.5:
        write_order = [each for each in write_order if each.input not in READS]
    expected = (
        CheckResult.LINEARIZABLE if brute_force(operations, model) else CheckResult.NOT_LINEARIZABLE
    )
    assert check(operations, model, write_order=write_order).result is expected


@pytest.mark.slow
@pytest.mark.parametrize("model", [KV, QUEUE], ids=["key-value", "queue"])
@given(seed=st.integers(0, 1 << 32))
@settings(max_examples=150)
def test_linearization_of_a_write_order_equals_brute_force(model: Model[Any], seed: int) -> None:
    random = Random(seed)
    operations = possibly_invalid_operations(random, model)
    writes = [each for each in operations if each.input not in READS]
    write_order = random.choice(
        [random_write_order(random, operations), random_write_order(random, writes), writes]
    )
    order = linearization_of(operations, write_order, model)
    assert (order is not None) is brute_force_write_order(operations, write_order, model)
    if order is not None:
        assert is_linearization(order, model)
        assert {id(each) for each in operations if each.outcome is Outcome.OK} <= set(
            map(id, order)
        )


def concurrent_appends(count: int) -> list[Operation]:
    """Return appends of unknown outcome, and a read that shows their order."""
    random = Random(1)
    writes = [unknown(str(number), KV.append("x", (number,)), 0) for number in range(count)]
    chosen = random.sample(writes, count // 2)
    read = tuple(each.input[2][0] for each in chosen)
    return [
        *chosen,
        *(each for each in writes if each not in chosen),
        ok("r", KV.get("x"), read, 2, 3),
    ]


def test_write_order_replaces_an_exponential_search() -> None:
    operations = concurrent_appends(40)
    write_order = operations[:20]
    assert check(operations, KV, max_steps=2000).result is CheckResult.INCONCLUSIVE
    verdict = check(operations, KV, write_order=write_order, max_steps=2000)
    assert verdict.result is CheckResult.LINEARIZABLE
    assert verdict.steps <= len(operations)
    (partition,) = verdict.partitions
    assert partition.found.order is not None
    assert [each for each, _ in partition.found.order] == [*write_order, operations[-1]]


@pytest.mark.parametrize(
    "write_order",
    [
        pytest.param([1, 0], id="wrong order"),
        pytest.param([0, 1, 1], id="duplicate write"),
        pytest.param([0], id="missing write"),
    ],
)
def test_wrong_write_order_is_ignored(write_order: list[int]) -> None:
    operations = [
        ok("a", KV.put("x", 1), None, 0, 1),
        ok("b", KV.put("x", 2), None, 2, 3),
        ok("r", KV.get("x"), 2, 4, 5),
    ]
    chosen = [operations[number] for number in write_order]
    assert linearization_of(operations, chosen, KV) is None
    assert check(operations, KV, write_order=chosen).result is CheckResult.LINEARIZABLE


def test_write_that_was_never_called_is_not_accepted() -> None:
    unknown_write = ok("b", KV.put("x", 2), None, 1, 2)
    operations = [ok("a", KV.put("x", 1), None, 0, 1), ok("r", KV.get("x"), 2, 4, 5)]
    verdict = check(operations, KV, write_order=[operations[0], unknown_write])
    assert verdict.result is CheckResult.NOT_LINEARIZABLE


def test_stale_read_is_found_despite_a_correct_write_order() -> None:
    """Both reads are concurrent with the write. The second one returns the older value."""
    write = ok("a", KV.put("x", 1), None, 0, 10)
    reads = [ok("r", KV.get("x"), 1, 2, 3), ok("r", KV.get("x"), None, 4, 5)]
    assert linearization_of([write, *reads], [write], KV) is None
    assert check([write, *reads], KV, write_order=[write]).result is CheckResult.NOT_LINEARIZABLE
    assert linearization_of([write, reads[0]], [write], KV) == (write, reads[0])
    assert linearization_of([write, reads[1]], [write], KV) == (reads[1], write)
