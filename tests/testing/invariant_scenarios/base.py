"""The registry of scenarios, and helpers that several of them use."""

from __future__ import annotations

from collections.abc import Callable

from raftify.core.confchange_codec import encode_conf_change_v2
from raftify.core.types import (
    ConfChangeSingle,
    ConfChangeTransition,
    ConfChangeType,
    ConfChangeV2,
    ConfState,
    Entry,
    EntryType,
    Message,
    MessageType,
)
from raftify.testing.invariants.base import Invariant
from raftify.testing.simulation.observer import Observer
from tests.support.core.views import FakeNode, at

Scenario = Callable[[Invariant], None]
VALID: list[tuple[type[Invariant], Scenario]] = []
VIOLATIONS: list[tuple[type[Invariant], str, Scenario]] = []


def valid(kind: type[Invariant]) -> Callable[[Scenario], Scenario]:
    """Register a scenario that the invariant `kind` must accept."""

    def register(scenario: Scenario) -> Scenario:
        VALID.append((kind, scenario))
        return scenario

    return register


def violates(kind: type[Invariant], message: str) -> Callable[[Scenario], Scenario]:
    """Register a scenario that violates the invariant `kind`.

    `message` is a regular expression that must match the error.
    """

    def register(scenario: Scenario) -> Scenario:
        VIOLATIONS.append((kind, message, scenario))
        return scenario

    return register


def receive_votes(observer: Observer, node: FakeNode, voters: tuple[int, ...]) -> None:
    """Deliver votes to a candidate in its own term."""
    kind, term = MessageType.REQUEST_VOTE_RESPONSE, node.raft.term
    for voter in voters:
        observer.on_receive(node, Message(kind, from_=voter, to=node.id, term=term))


ADD, REMOVE = ConfChangeType.ADD_NODE, ConfChangeType.REMOVE_NODE

EXPLICIT = ConfChangeTransition.EXPLICIT


def change(index: int, *singles: tuple[ConfChangeType, int]) -> Entry:
    """Return an entry that enters a joint configuration, or leaves it if `singles` is empty."""
    transition = EXPLICIT if singles else ConfChangeTransition.AUTO
    changes = tuple(ConfChangeSingle(*single) for single in singles)
    data = encode_conf_change_v2(ConfChangeV2(transition, changes))
    return at(index, 2, data, entry_type=EntryType.CONF_CHANGE_V2)


def set_configuration(
    node: FakeNode, voters: tuple[int, ...], outgoing: tuple[int, ...] = ()
) -> FakeNode:
    node.raft.restore_conf_state(ConfState(voters, voters_outgoing=outgoing), 1)
    return node
