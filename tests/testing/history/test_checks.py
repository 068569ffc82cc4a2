"""Session guarantees and other single checks, on valid and invalid histories."""

from __future__ import annotations

from collections.abc import Callable, Hashable
from random import Random

import pytest

from raftify.testing import CheckFailed
from raftify.testing.history import KeyValue, Operation
from raftify.testing.history.linearizability import (
    Anomaly,
    applied_once,
    assert_no_anomalies,
    monotonic_reads,
    no_failed_writes_applied,
    no_lost_writes,
    no_phantom,
    read_your_writes,
)
from tests.testing.history.histories import KV, failed, ok, random_history, unknown

Check = Callable[[list[Operation]], list[Anomaly]]
OLD = ok("a", KV.put("x", 1), None, 0, 1)
NEW = ok("b", KV.put("x", 2), None, 2, 3)
VIOLATIONS: dict[str, tuple[Check, list[Operation]]] = {
    "a value older than the client's own write": (
        read_your_writes,
        [OLD, NEW, ok("b", KV.get("x"), 1, 4, 5)],
    ),
    "no value after the client's own write": (
        read_your_writes,
        [NEW, ok("b", KV.get("x"), None, 4, 5)],
    ),
    "a value older than the client's own cas": (
        read_your_writes,
        [OLD, ok("b", KV.cas("x", 1, 2), True, 2, 3), ok("b", KV.get("x"), 1, 4, 5)],
    ),
    "a value older than the last read": (
        monotonic_reads,
        [OLD, NEW, ok("c", KV.get("x"), 2, 4, 5), ok("c", KV.get("x"), 1, 6, 7)],
    ),
    "no value after a value was read": (
        monotonic_reads,
        [OLD, ok("c", KV.get("x"), 1, 4, 5), ok("c", KV.get("x"), None, 6, 7)],
    ),
    "a value that was never written": (no_phantom, [OLD, ok("c", KV.get("x"), 9, 4, 5)]),
    "a value of a failed write": (
        no_phantom,
        [failed("a", KV.put("x", 1), 0, 1), ok("c", KV.get("x"), 1, 4, 5)],
    ),
    "a value before its write": (no_phantom, [ok("c", KV.get("x"), 2, 0, 1), NEW]),
    "a value of another key": (no_phantom, [OLD, ok("c", KV.get("y"), 1, 4, 5)]),
}
VALID: dict[str, list[Operation]] = {
    "a value newer than the client's own write": [OLD, NEW, ok("a", KV.get("x"), 2, 4, 5)],
    "a value written concurrently with the client's own write": [
        ok("a", KV.put("x", 1), None, 0, 3),
        NEW,
        ok("b", KV.get("x"), 1, 4, 5),
    ],
    "a write of unknown outcome that takes effect late": [
        unknown("a", KV.put("x", 7), 0),
        NEW,
        ok("b", KV.get("x"), 2, 4, 5),
        ok("b", KV.get("x"), 7, 6, 7),
    ],
    "no value after a delete": [
        OLD,
        ok("a", KV.delete("x"), True, 2, 3),
        ok("a", KV.get("x"), None, 4, 5),
    ],
    "a read concurrent with the write of its value": [ok("c", KV.get("x"), 2, 2.5, 2.7), NEW],
    "a cas that failed writes nothing": [
        OLD,
        ok("b", KV.cas("x", 5, 6), False, 2, 3),
        ok("b", KV.get("x"), 1, 4, 5),
    ],
}


@pytest.mark.parametrize("name", VIOLATIONS)
def test_violation_is_reported(name: str) -> None:
    """Each violation is reported once. The last operation of the anomaly is the invalid read."""
    check, history = VIOLATIONS[name]
    (anomaly,) = check(history)
    assert anomaly.operations[-1].input[0] == "get"
    with pytest.raises(CheckFailed, match=anomaly.check):
        assert_no_anomalies([anomaly])


@pytest.mark.parametrize("check", [read_your_writes, monotonic_reads, no_phantom])
@pytest.mark.parametrize("name", VALID)
def test_valid_history_has_no_anomalies(check: Check, name: str) -> None:
    assert_no_anomalies(check(VALID[name]))


@pytest.mark.parametrize("check", [read_your_writes, monotonic_reads, no_phantom])
@pytest.mark.parametrize("seed", range(20))
def test_linearizable_history_has_no_anomalies(check: Check, seed: int) -> None:
    history = random_history(
        Random(seed), KV, size=200, clients=4, parts=2, unknown_rate=0.1, appends=False
    )
    assert_no_anomalies(check(list(history)))


@pytest.mark.parametrize("check", [read_your_writes, monotonic_reads, no_phantom])
def test_values_must_be_unique(check: Check) -> None:
    with pytest.raises(ValueError, match="twice"):
        check([OLD, ok("b", KV.put("x", 1), None, 2, 3)])


def identity(operation: Operation) -> Hashable:
    return operation.input[2] if operation.input[0] == "put" else None


def test_request_applied_twice_is_reported() -> None:
    assert not applied_once([1, 2, 3])
    (anomaly,) = applied_once([1, 2, 3, 2])
    assert "2 was applied 2 times, at positions [2, 4]" in str(anomaly)


def test_lost_write_is_reported() -> None:
    history = [OLD, NEW, unknown("c", KV.put("x", 3), 4), ok("c", KeyValue.get("x"), 2, 5, 6)]
    assert not no_lost_writes(history, [2, 1], identity)
    (anomaly,) = no_lost_writes(history, [2, 3], identity)
    assert anomaly.operations == (OLD,)


def test_applied_failed_write_is_reported() -> None:
    rejected = failed("c", KV.put("x", 3), 4, 5)
    history = [OLD, rejected, failed("c", KV.get("x"), 6, 7), unknown("c", KV.put("x", 4), 8)]
    assert not no_failed_writes_applied(history, [1, 4, None], identity)
    (anomaly,) = no_failed_writes_applied(history, [1, 3], identity)
    assert anomaly.operations == (rejected,)
