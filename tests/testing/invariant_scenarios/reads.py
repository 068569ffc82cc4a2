"""Scenarios for the invariants of linearizable reads."""

from __future__ import annotations

from typing import Any

from raftify.core.config import ReadOnlyOption
from raftify.core.types import Entry, Message, MessageType, ReadState
from raftify.testing.invariants.base import Invariant
from raftify.testing.invariants.log import LeaseEndsWithTransfer, ReadIndexHasQuorum
from tests.support.core.views import FakeNode
from tests.testing.invariant_scenarios.base import set_configuration, valid, violates


@valid(LeaseEndsWithTransfer)
def lease_ends_with_the_transfer(invariant: Invariant) -> None:
    node = FakeNode(1, read_only_option=ReadOnlyOption.LEASE_BASED, check_quorum=True).lead(2)
    invariant.on_step(node)
    invariant.on_send(node, Message(MessageType.TIMEOUT_NOW, to=2, term=2))
    node.raft.read_only.end_lease()
    invariant.on_step(node)
    node.raft.read_only.drop_all()
    invariant.on_step(node.lead(5))


@violates(LeaseEndsWithTransfer, "still uses its lease")
def lease_is_used_after_the_transfer(invariant: Invariant) -> None:
    node = FakeNode(1, read_only_option=ReadOnlyOption.LEASE_BASED, check_quorum=True).lead(2)
    invariant.on_send(node, Message(MessageType.TIMEOUT_NOW, to=2, term=2))
    invariant.on_step(node)


class ReadScenario:
    """Node 1 is leader of term 3 in a cluster of five with commit index 4."""

    def __init__(self, invariant: Invariant, **settings: Any) -> None:
        self.invariant = invariant
        self.node = FakeNode(1, voters=(1, 2, 3, 4, 5), **settings).lead(3).commit(4)

    def ask(self, context: bytes = b"read") -> None:
        message = Message(MessageType.READ_INDEX, entries=[Entry(data=context)])
        self.invariant.on_receive(self.node, message)

    def send_heartbeats(self, token: bytes) -> None:
        for node_id in (2, 3, 4, 5):
            heartbeat = Message(MessageType.HEARTBEAT, to=node_id, from_=1, term=3, context=token)
            self.invariant.on_send(self.node, heartbeat)

    def respond(self, token: bytes, *voters: int, term: int = 3) -> None:
        for node_id in voters:
            self.invariant.on_receive(
                self.node,
                Message(
                    MessageType.HEARTBEAT_RESPONSE, to=1, from_=node_id, term=term, context=token
                ),
            )

    def answer(self, index: int = 4, context: bytes = b"read") -> None:
        self.node.raft.read_states = [ReadState(index, context)]
        self.invariant.on_step(self.node)


@valid(ReadIndexHasQuorum)
def read_confirmed_by_a_quorum(invariant: Invariant) -> None:
    reader = ReadScenario(invariant)
    reader.ask()
    reader.send_heartbeats(b"one")
    reader.respond(b"one", 2, 4)
    reader.answer()
    # The read state may still exist in the next step, and the term may have changed by then.
    reader.node.raft.term = 4
    invariant.on_step(reader.node)


@valid(ReadIndexHasQuorum)
def read_confirmed_by_a_later_round(invariant: Invariant) -> None:
    reader = ReadScenario(invariant)
    reader.ask()
    reader.send_heartbeats(b"one")
    reader.ask(b"other")
    reader.send_heartbeats(b"two")
    reader.respond(b"two", 3, 5)
    reader.answer()


@valid(ReadIndexHasQuorum)
def read_that_needs_no_confirmation(invariant: Invariant) -> None:
    reader = ReadScenario(invariant, read_only_option=ReadOnlyOption.LEASE_BASED, check_quorum=True)
    reader.ask()
    reader.answer()
    alone = ReadScenario(invariant)
    set_configuration(alone.node, (1,))
    alone.ask()
    alone.answer()


@valid(ReadIndexHasQuorum)
def lease_read_in_the_step_that_ends_the_lease(invariant: Invariant) -> None:
    """Found by run 213: a commit released the read and then started the leader transfer."""
    reader = ReadScenario(invariant, read_only_option=ReadOnlyOption.LEASE_BASED, check_quorum=True)
    reader.ask()
    reader.node.raft.read_only.end_lease()
    reader.answer()


@violates(ReadIndexHasQuorum, r"only \[\] confirmed")
def lease_read_after_the_end_of_the_lease(invariant: Invariant) -> None:
    reader = ReadScenario(invariant, read_only_option=ReadOnlyOption.LEASE_BASED, check_quorum=True)
    reader.ask()
    reader.node.raft.read_only.end_lease()
    reader.invariant.on_receive(reader.node, Message(MessageType.APPEND_RESPONSE, from_=2, term=3))
    reader.answer()


@violates(ReadIndexHasQuorum, r"after the request, only \[2\] confirmed")
def read_confirmed_by_a_minority(invariant: Invariant) -> None:
    reader = ReadScenario(invariant)
    reader.ask()
    reader.send_heartbeats(b"one")
    reader.respond(b"one", 2)
    reader.answer()


@violates(ReadIndexHasQuorum, r"only \[\] confirmed")
def read_without_confirmation(invariant: Invariant) -> None:
    reader = ReadScenario(invariant)
    reader.ask()
    reader.answer()


@violates(ReadIndexHasQuorum, r"only \[2, 6\] confirmed")
def read_confirmed_by_a_learner(invariant: Invariant) -> None:
    reader = ReadScenario(invariant)
    reader.ask()
    reader.send_heartbeats(b"one")
    reader.respond(b"one", 2, 6)
    reader.answer()


@violates(ReadIndexHasQuorum, r"only \[\] confirmed")
def read_confirmed_by_an_earlier_round(invariant: Invariant) -> None:
    reader = ReadScenario(invariant)
    reader.send_heartbeats(b"one")
    reader.ask()
    # Repeating a round does not help: its responses may be older than the read.
    reader.send_heartbeats(b"one")
    reader.respond(b"one", 2, 3, 4)
    reader.answer()


@violates(ReadIndexHasQuorum, r"only \[4\] confirmed")
def read_confirmed_by_responses_of_an_earlier_term(invariant: Invariant) -> None:
    reader = ReadScenario(invariant)
    reader.ask()
    reader.send_heartbeats(b"one")
    reader.respond(b"one", 2, 3, term=2)
    reader.respond(b"one", 4)
    reader.answer()


@violates(ReadIndexHasQuorum, "with index 3 in term 3, but the commit index was already 4")
def read_index_below_the_commit_index(invariant: Invariant) -> None:
    reader = ReadScenario(invariant)
    reader.ask()
    reader.send_heartbeats(b"one")
    reader.respond(b"one", 2, 3)
    reader.answer(3)


@violates(ReadIndexHasQuorum, "with index 4 in term 3, but the commit index was already 5")
def read_index_below_the_commit_index_of_the_previous_leader(invariant: Invariant) -> None:
    invariant.on_step(FakeNode(2, voters=(1, 2, 3, 4, 5)).lead(2).commit(5))
    reader = ReadScenario(invariant)
    reader.ask()
    reader.send_heartbeats(b"one")
    reader.respond(b"one", 2, 3)
    reader.answer()
