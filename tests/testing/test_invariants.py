"""Each invariant accepts the valid scenarios and detects the violations."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import pytest

from raftify.core.types import HardState, Message, MessageType, Role
from raftify.errors import StorageError
from raftify.testing.invariants import ALL, AllInvariants
from raftify.testing.invariants.base import Invariant
from raftify.testing.invariants.elections import QuorumOverlap, overlap
from raftify.testing.simulation.observer import InvariantFailure, NodeView
from tests.support.core.views import FakeNode, at
from tests.testing.invariant_scenarios import VALID, VIOLATIONS, Scenario
from tests.testing.invariant_scenarios.base import receive_votes


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        ("123", "1234", True),
        ("1234", "123", True),
        ("1", "12", True),
        ("123", "12345", False),
        ("1", "2", False),
        ("123", "456", False),
        ("123", "456/123", True),
        ("456/123", "456", True),
        ("456/123", "789/456", True),
        ("456/123", "789", False),
        ("1234567", "1234589", False),
    ],
)
def test_quorums_overlap(before: str, after: str, *, expected: bool) -> None:
    def halves(text: str) -> tuple[frozenset[int], frozenset[int]]:
        incoming, _, outgoing = text.partition("/")
        return frozenset(map(int, incoming)), frozenset(map(int, outgoing))

    assert overlap(halves(before), halves(after)) is expected


@pytest.mark.parametrize(("kind", "scenario"), VALID, ids=lambda value: value.__name__)
def test_valid_behavior_is_accepted(kind: type[Invariant], scenario: Scenario) -> None:
    scenario(kind())


@pytest.mark.parametrize(
    ("kind", "message", "scenario"),
    VIOLATIONS,
    ids=lambda v: "" if isinstance(v, str) else v.__name__,
)
def test_violation_is_detected(kind: type[Invariant], message: str, scenario: Scenario) -> None:
    with pytest.raises(InvariantFailure, match=message) as caught:
        scenario(kind())
    assert caught.value.name == kind.__name__
    assert caught.value.cites == kind.cites


def test_each_invariant_has_valid_and_invalid_scenarios() -> None:
    assert {kind for kind, _ in VALID} == {kind for kind, _, _ in VIOLATIONS} == set(ALL)


def test_all_invariants_on_a_valid_and_a_failing_cluster() -> None:
    invariants = AllInvariants()
    nodes = [FakeNode(1), FakeNode(2), FakeNode(3)]
    for node in nodes:
        invariants.on_start(node)
    for node in nodes:
        node.append(at(2, 2)).follow(2).disk.hard_state = HardState(2, 1, 1)
        invariants.on_step(node)
    receive_votes(invariants, nodes[0], (3,))
    leader = nodes[0].lead(2).commit(2).hand_out(2)
    invariants.on_send(leader, Message(MessageType.APPEND, to=2, term=2, index=2, commit=2))
    invariants.on_step(leader)
    invariants.on_restore(leader, 1)
    invariants.on_apply(leader, [at(2, 2)], [b"done"])
    leader.applied = 2
    invariants.on_step(leader)
    with pytest.raises(InvariantFailure, match="CommittedNeverChanges"):
        invariants.on_step(nodes[1].append(replace(at(2, 2), term=3)).commit(2))


def test_shared_log_tracker_detects_the_same_violations() -> None:
    """`AllInvariants` updates the log tracker itself and must still call every invariant."""
    for kind, message, scenario in VIOLATIONS:
        if kind is QuorumOverlap:
            continue  # its scenario changes the log tracker of the invariant
        all_invariants = AllInvariants([kind])
        with pytest.raises(InvariantFailure, match=message):
            scenario(all_invariants)  # type: ignore[arg-type]  # scenarios only use the methods of an observer


class CountingInvariant(Invariant):
    """Counts the calls of `on_step`."""

    cites = "here"
    only_on_state_change = True

    def __init__(self) -> None:
        self.calls = 0

    def on_step(self, node: NodeView) -> None:
        self.calls += 1


class EveryStepInvariant(CountingInvariant):
    only_on_state_change = False


def set_hard_state(node: FakeNode) -> None:
    node.disk.hard_state = replace(node.disk.hard_state)


CHANGES: dict[str, Callable[[FakeNode], object]] = {
    "term": lambda node: setattr(node.raft, "term", 7),
    "vote": lambda node: setattr(node.raft, "vote", 3),
    "role": lambda node: setattr(node.raft, "role", Role.CANDIDATE),
    "process": lambda node: setattr(node, "start_count", 2),
    "committed": lambda node: node.commit(2),
    "handed out": lambda node: node.hand_out(0),
    "applied": lambda node: setattr(node, "applied", 2),
    "log": lambda node: node.append(at(3, 1), durable=False),
    "last entry": lambda node: node.append(at(2, 1), durable=False),
    "log in storage": lambda node: node.hand_to_storage(),
    "written as it was": set_hard_state,
    "snapshot": lambda node: setattr(node.disk, "snapshot_index", 0),
    "purged": lambda node: setattr(node.disk, "before", (0, 0)),
    "configuration": lambda node: setattr(
        node.raft.tracker, "conf", replace(node.raft.tracker.conf)
    ),
}


@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
def test_step_is_checked_if_the_state_changed(change: Callable[[FakeNode], object]) -> None:
    all_invariants = AllInvariants([CountingInvariant, EveryStepInvariant])
    on_change, always = all_invariants.invariants
    assert isinstance(on_change, CountingInvariant)
    assert isinstance(always, CountingInvariant)
    node = FakeNode().append(at(2, 1))
    all_invariants.on_start(node)
    all_invariants.on_step(node)
    assert (on_change.calls, always.calls) == (1, 2)
    change(node)
    all_invariants.on_step(node)
    assert (on_change.calls, always.calls) == (2, 3)


def test_failed_check_is_repeated() -> None:
    """The disk fails during a check. The state does not change until the disk works again."""

    class Failing(CountingInvariant):
        def on_step(self, node: NodeView) -> None:
            super().on_step(node)
            if self.calls == 1:
                raise StorageError("the disk fails")

    all_invariants = AllInvariants([Failing])
    node = FakeNode()
    for _ in range(3):
        all_invariants.on_step(node)
    (failing,) = all_invariants.invariants
    assert isinstance(failing, CountingInvariant)
    assert failing.calls == 2
