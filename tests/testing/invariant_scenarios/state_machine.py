"""Scenarios for the invariants of the state machines."""

from __future__ import annotations

from raftify.testing.invariants.base import Invariant
from raftify.testing.invariants.log import (
    DeterministicResults,
    MonotonicApplied,
    StateMachineSafety,
)
from tests.support.core.views import FakeNode, at
from tests.testing.invariant_scenarios.base import valid, violates


@valid(StateMachineSafety)
def nodes_apply_the_same_entries(invariant: Invariant) -> None:
    one, two = FakeNode(1), FakeNode(2)
    for node in (one, two):
        invariant.on_start(node)
        invariant.on_apply(node, [at(2, 2), at(4, 2)], [b"", b""])
    invariant.on_restore(one, 9)
    invariant.on_apply(one, [at(10, 3)], [b""])
    invariant.on_start(two.restart())
    invariant.on_apply(two, [at(2, 2)], [b""])


@violates(StateMachineSafety, "a different entry 2")
def nodes_apply_different_entries(invariant: Invariant) -> None:
    invariant.on_apply(FakeNode(1), [at(2, 2)], [b""])
    invariant.on_apply(FakeNode(2), [at(2, 2, b"other")], [b""])


@violates(StateMachineSafety, "twice or out of order")
def entry_is_applied_twice(invariant: Invariant) -> None:
    for _ in range(2):
        invariant.on_apply(FakeNode(1), [at(2, 2)], [b""])


@violates(StateMachineSafety, "skipped entry 3")
def node_skips_an_entry(invariant: Invariant) -> None:
    invariant.on_apply(FakeNode(1), [at(2, 2), at(3, 2)], [b"", b""])
    invariant.on_apply(FakeNode(2), [at(2, 2), at(4, 2)], [b"", b""])


@violates(StateMachineSafety, "another node skipped it")
def node_applies_an_entry_that_another_skipped(invariant: Invariant) -> None:
    invariant.on_apply(FakeNode(1), [at(2, 2), at(4, 2)], [b"", b""])
    invariant.on_apply(FakeNode(2), [at(2, 2), at(3, 2)], [b"", b""])


@valid(DeterministicResults)
def same_result_on_all_nodes(invariant: Invariant) -> None:
    for node_id in (1, 2):
        invariant.on_apply(FakeNode(node_id), [at(2, 2), at(3, 2)], [b"a", b"b"])


@violates(DeterministicResults, "returned b'a' on one node and b'b' on node 2")
def different_results(invariant: Invariant) -> None:
    invariant.on_apply(FakeNode(1), [at(2, 2)], [b"a"])
    invariant.on_apply(FakeNode(2), [at(2, 2)], [b"b"])


@valid(MonotonicApplied)
def applied_index_increases(invariant: Invariant) -> None:
    node = FakeNode(1)
    invariant.on_start(node)
    for applied in (1, 2, 5):
        node.applied = applied
        invariant.on_step(node.hand_out(applied + 1))
    invariant.on_start(node.restart())
    invariant.on_step(node)


@violates(MonotonicApplied, "from delivered 1, applied 5 to delivered 1, applied 4")
def applied_index_decreases(invariant: Invariant) -> None:
    node = FakeNode(1)
    for applied in (5, 4):
        node.applied = applied
        invariant.on_step(node)


@violates(MonotonicApplied, "from delivered 5, applied 1 to delivered 4, applied 1")
def delivered_index_decreases(invariant: Invariant) -> None:
    for index in (5, 4):
        invariant.on_step(FakeNode(1).hand_out(index))
