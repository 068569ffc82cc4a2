"""The linearizability checker, on histories with a known result."""

from __future__ import annotations

from random import Random
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftify.testing.history import (
    CheckResult,
    FifoQueue,
    Inconclusive,
    KeyValue,
    Model,
    NotLinearizable,
    Operation,
    Outcome,
    check,
)
from tests.testing.history.histories import (
    KV,
    NOT_LINEARIZABLE,
    QUEUE,
    brute_force,
    exponential_history,
    failed,
    is_linearization,
    ok,
    possibly_invalid_operations,
    random_history,
    unknown,
)

LINEARIZABLE: dict[str, list[Operation]] = {
    "empty history": [],
    "sequential operations": [
        ok("a", KV.put("x", 1), None, 0, 1),
        ok("b", KV.get("x"), 1, 2, 3),
    ],
    "a read concurrent with a write returns the old value": [
        ok("a", KV.put("x", 1), None, 0, 1),
        ok("a", KV.put("x", 2), None, 2, 5),
        ok("b", KV.get("x"), 1, 3, 4),
    ],
    "a read concurrent with a write returns the new value": [
        ok("a", KV.put("x", 1), None, 0, 1),
        ok("a", KV.put("x", 2), None, 2, 5),
        ok("b", KV.get("x"), 2, 3, 4),
    ],
    "a call at the time of another operation's return is concurrent": [
        ok("a", KV.put("x", 1), None, 0, 1),
        ok("b", KV.get("x"), None, 1, 2),
    ],
    # Herlihy and Wing 1990, figure 2 (a) and (c), section 2.2
    "Herlihy and Wing: H1": [
        ok("A", QUEUE.enqueue("q", "x"), None, 0, 3),
        ok("B", QUEUE.enqueue("q", "y"), None, 1, 2),
        ok("B", QUEUE.dequeue("q"), "x", 4, 7),
        ok("A", QUEUE.dequeue("q"), "y", 5, 8),
        unknown("A", QUEUE.enqueue("q", "z"), 9),
    ],
    "Herlihy and Wing: H3, a pending enqueue took effect": [
        unknown("A", QUEUE.enqueue("q", "x"), 0),
        ok("B", QUEUE.dequeue("q"), "x", 1, 2),
    ],
    "a write of unknown outcome takes effect late": [
        unknown("a", KV.put("x", 1), 0, 1),
        ok("b", KV.get("x"), None, 2, 3),
        ok("b", KV.get("x"), 1, 4, 5),
    ],
    "a write of unknown outcome has no effect": [
        ok("a", KV.put("x", 0), None, 0, 1),
        unknown("a", KV.put("x", 1), 2, 3),
        ok("b", KV.get("x"), 0, 4, 5),
    ],
    "writes of unknown outcome take effect in any order": [
        unknown("a", KV.put("x", 1), 0),
        unknown("b", KV.put("x", 2), 0),
        unknown("c", KV.put("x", 3), 0),
        ok("d", KV.get("x"), 3, 1, 2),
        ok("d", KV.get("x"), 1, 3, 4),
        ok("d", KV.get("x"), 2, 5, 6),
    ],
    "a cas of unknown outcome depends on an append of unknown outcome": [
        ok("a", KV.put("x", "p"), None, 0, 1),
        unknown("b", KV.cas("x", "pq", "r"), 2),
        unknown("c", KV.append("x", "q"), 2),
        ok("a", KV.get("x"), "r", 3, 4),
    ],
    "a failed write has no effect": [
        failed("a", KV.put("x", 1), 0, 1),
        ok("b", KV.get("x"), None, 2, 3),
    ],
    "two dequeues of unknown outcome": [
        ok("a", QUEUE.enqueue("q", 1), None, 0, 1),
        ok("a", QUEUE.enqueue("q", 2), None, 2, 3),
        ok("a", QUEUE.enqueue("q", 3), None, 4, 5),
        unknown("b", QUEUE.dequeue("q"), 6),
        unknown("c", QUEUE.dequeue("q"), 6),
        ok("a", QUEUE.dequeue("q"), 3, 7, 8),
        ok("a", QUEUE.empty("q"), True, 9, 10),
    ],
}


def model_of(operations: list[Operation]) -> Model[Any]:
    queue = any(operation.input[0] in {"enqueue", "dequeue"} for operation in operations)
    return FifoQueue() if queue else KeyValue()


@pytest.mark.parametrize("name", LINEARIZABLE)
def test_linearizable_history_is_accepted(name: str) -> None:
    model = model_of(LINEARIZABLE[name])
    verdict = check(LINEARIZABLE[name], model)
    assert verdict.result is CheckResult.LINEARIZABLE
    assert verdict
    verdict.assert_linearizable()
    for partition in verdict.partitions:
        assert partition.found.order is not None
        assert is_linearization([operation for operation, _ in partition.found.order], model)


@pytest.mark.parametrize("name", NOT_LINEARIZABLE)
def test_violation_is_found(name: str) -> None:
    verdict = check(NOT_LINEARIZABLE[name], model_of(NOT_LINEARIZABLE[name]))
    assert verdict.result is CheckResult.NOT_LINEARIZABLE
    assert not verdict
    with pytest.raises(NotLinearizable, match="no valid order includes"):
        verdict.assert_linearizable()


@pytest.mark.parametrize("name", NOT_LINEARIZABLE)
def test_violation_is_found_beside_a_valid_partition(name: str) -> None:
    valid_keys = [
        ok("z", KV.put("another", 1), None, 0.5, 1.5),
        ok("z", KV.get("another"), 1, 2, 9),
    ]
    valid_queues = [ok("z", QUEUE.enqueue("another", 1), None, 0.5, 1.5)]
    model = model_of(NOT_LINEARIZABLE[name])
    verdict = check(
        [*NOT_LINEARIZABLE[name], *(valid_queues if isinstance(model, FifoQueue) else valid_keys)],
        model,
    )
    assert verdict.result is CheckResult.NOT_LINEARIZABLE
    assert verdict.failed_partition is not None
    assert verdict.failed_partition.name in {"x", "q"}


@pytest.mark.slow
@pytest.mark.parametrize("model", [KV, QUEUE], ids=["key-value", "queue"])
@pytest.mark.parametrize("unknowns", [0.0, 0.1])
@given(seed=st.integers(0, 1 << 32))
@settings(max_examples=40)
def test_history_of_a_correct_object_is_accepted(
    model: Model[Any], unknowns: float, seed: int
) -> None:
    """The order that the check returns is a linearization."""
    random = Random(seed)
    history = random_history(random, model, size=60, clients=5, parts=2, unknown_rate=unknowns)
    verdict = check(history, model)
    assert verdict.result is CheckResult.LINEARIZABLE, verdict.explain()
    for partition in verdict.partitions:
        assert partition.found.order is not None
        order = [operation for operation, _ in partition.found.order]
        assert is_linearization(order, model)
        answered = [each for each in partition.operations if each.outcome is Outcome.OK]
        assert {id(each) for each in answered} <= {id(each) for each in order}


@pytest.mark.slow
@pytest.mark.parametrize("model", [KV, QUEUE], ids=["key-value", "queue"])
@given(seed=st.integers(0, 1 << 32))
@settings(max_examples=150)
def test_result_equals_that_of_brute_force(model: Model[Any], seed: int) -> None:
    """One or two changed outputs make most of the histories invalid."""
    random = Random(seed)
    operations = possibly_invalid_operations(random, model)
    expected = (
        CheckResult.LINEARIZABLE if brute_force(operations, model) else CheckResult.NOT_LINEARIZABLE
    )
    assert check(operations, model).result is expected


def test_exceeded_step_limit_is_inconclusive() -> None:
    verdict = check(exponential_history(12), KV, max_steps=1000)
    assert verdict.result is CheckResult.INCONCLUSIVE
    assert not verdict
    assert verdict.steps == 1000
    with pytest.raises(Inconclusive, match="increase max_steps"):
        verdict.assert_linearizable()


def test_exceeded_time_limit_is_inconclusive() -> None:
    assert check(exponential_history(12), KV, max_seconds=0.0).result is CheckResult.INCONCLUSIVE


def test_violation_is_found_beside_an_inconclusive_partition() -> None:
    """The step limit applies to each partition separately."""
    violation = [ok("a", KV.put("y", 1), None, 2, 3), ok("b", KV.get("y"), 2, 4, 5)]
    verdict = check([*exponential_history(12), *violation], KV, max_steps=1000)
    assert [partition.result for partition in verdict.partitions] == [
        CheckResult.INCONCLUSIVE,
        CheckResult.NOT_LINEARIZABLE,
    ]
    assert verdict.result is CheckResult.NOT_LINEARIZABLE
    assert verdict.failed_partition is not None
    assert verdict.failed_partition.name == "y"


@pytest.mark.slow
def test_ten_thousand_operations_need_few_steps_each() -> None:
    """Each of the ten partitions has about 1,000 operations, which exceeds the recursion limit."""
    history = random_history(Random(7), KV, size=10_500, clients=10, parts=10, unknown_rate=0.0)
    assert len(history) >= 10_000
    verdict = check(history, KV)
    assert verdict.result is CheckResult.LINEARIZABLE
    assert verdict.steps < 5 * len(history)


@pytest.mark.slow
def test_many_writes_of_unknown_outcome_need_few_steps() -> None:
    """A long run with many leader crashes has such a history. Half of these writes take effect."""
    random, operations, value = Random(3), [], None
    for number in range(1000):
        time = float(number)
        if random.random() < 0.2:
            operations.append(unknown(f"lost {number}", KV.put("x", number), time - 2))
            value = number if random.random() < 0.5 else value
        elif random.random() < 0.3:
            operations.append(ok("w", KV.put("x", number), None, time - 1.4, time + 1.4))
            value = number
        else:
            operations.append(ok("r", KV.get("x"), value, time - 1.4, time + 1.4))
    verdict = check(operations, KV)
    assert verdict.result is CheckResult.LINEARIZABLE
    assert verdict.steps < 100 * len(operations)
    operations.append(ok("r", KV.get("x"), -1, 1002, 1003))
    assert check(operations, KV).result is CheckResult.NOT_LINEARIZABLE


@pytest.mark.slow
def test_items_that_were_not_dequeued_are_interchangeable() -> None:
    """In fault-injection runs, most items stay in their queue, and some outcomes are unknown."""
    operations = [ok(str(number), QUEUE.enqueue("q", number), None, 0, 10) for number in range(12)]
    operations += [
        unknown(f"lost {number}", QUEUE.enqueue("q", 100 + number), 0) for number in range(6)
    ]
    operations += [unknown(f"taker {number}", QUEUE.dequeue("q"), 1) for number in range(2)]
    operations.append(ok("r", QUEUE.dequeue("q"), 3, 11, 12))
    operations.append(ok("r", QUEUE.dequeue("q"), 103, 13, 14))
    verdict = check(operations, QUEUE)
    assert verdict.result is CheckResult.LINEARIZABLE
    assert verdict.steps < 5_000
    (partition,) = verdict.partitions
    assert partition.found.order is not None
    order = [each for each, _ in partition.found.order]
    assert is_linearization(order, QUEUE)
    assert {id(each) for each in order} <= {id(each) for each in operations}
    operations.append(ok("r", QUEUE.empty("q"), True, 15, 16))
    verdict = check(operations, QUEUE)
    assert verdict.result is CheckResult.NOT_LINEARIZABLE
    assert verdict.steps < 100_000
