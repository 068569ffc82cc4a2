"""Invalid appends, snapshots and snapshot requests. Each is rejected before any change."""

from __future__ import annotations

import pytest

from raftify.core.raw_node import RawNode
from raftify.core.types import ConfState, Message, MessageType, Role, Snapshot, SnapshotMetadata
from raftify.errors import MalformedMessage
from tests.core.invalid_input import (
    FAR,
    INVALID_CONF_STATES,
    VOTERS,
    new_follower,
    new_leader,
    rejects,
)
from tests.core.network import all_entries, entries, role, step_append, take_messages
from tests.support.core.raw_nodes import initial_storage, new_raw_node

#: The term of `new_follower`, and a higher one. The follower must not accept the higher term
#: either.
TERMS = [2, 7]
#: (log_term, terms): invalid terms of entries after the log of `new_follower`, in a message of term
#: 2.
INVALID_TERMS = [
    pytest.param(2, [1], id="falls below the log's"),
    pytest.param(1, [2, 1], id="falls"),
    pytest.param(1, [2, 1, 2], id="falls and rises again"),
    pytest.param(2, [8], id="above the message's"),
    pytest.param(2, [2, 8, 8], id="above the message's, later"),
    pytest.param(8, [8], id="the log's above the message's"),
    pytest.param(8, [], id="the log's above the message's, without entries"),
    pytest.param(0, [0], id="none"),
]


def append_message(index: int, log_term: int, terms: list[int], *, term: int = 2) -> Message:
    positions = [(index + 1 + place, entry_term) for place, entry_term in enumerate(terms)]
    return Message(
        MessageType.APPEND,
        from_=2,
        term=term,
        index=index,
        log_term=log_term,
        entries=entries(*positions),
    )


def snapshot_message(
    index: int, term: int, conf_state: ConfState, *, message_term: int = 2
) -> Message:
    snapshot = Snapshot(b"", SnapshotMetadata(conf_state, index, term))
    return Message(MessageType.SNAPSHOT, from_=2, term=message_term, snapshot=snapshot)


def new_candidate() -> RawNode:
    """Return a candidate of term 2."""
    raw = new_raw_node(initial_storage(VOTERS))
    raw.campaign()
    take_messages(raw)
    return raw


# -- appends -------------------------------------------------------------------------------


@pytest.mark.parametrize(("log_term", "terms"), INVALID_TERMS)
@pytest.mark.parametrize("term", TERMS)
def test_entries_with_invalid_terms_are_rejected(
    term: int, log_term: int, terms: list[int]
) -> None:
    """Paper section 5.3: terms never decrease within a log, or exceed the leader's term."""
    raw = new_follower()
    raw.tick()
    with rejects(raw, MalformedMessage, "invalid terms"):
        raw.step(append_message(3, log_term, terms, term=term))
    step_append(raw, (4, 2))
    assert raw.raft.raft_log.last_index() == 4


def test_entries_with_increasing_terms_are_accepted() -> None:
    """All terms up to the message's term are valid."""
    raw = new_follower()
    raw.step(append_message(3, 2, [2, 3, 3, 5], term=5))
    assert [entry.term for entry in all_entries(raw.raft.raft_log)][-4:] == [2, 3, 3, 5]


def test_an_invalid_append_does_not_end_a_campaign() -> None:
    raw = new_candidate()
    with rejects(raw, MalformedMessage, "invalid terms"):
        raw.step(append_message(1, 1, [2, 1]))
    assert role(raw) is Role.CANDIDATE


@pytest.mark.parametrize("index", [1, 4, 54])
def test_an_append_after_an_entry_without_a_term_is_rejected(index: int) -> None:
    """An index without an entry never matches, although its term counts as 0 (section 5.3)."""
    raw = new_follower()
    for terms in ([], [2]):
        with rejects(raw, MalformedMessage, "invalid terms"):
            raw.step(append_message(index, 0, terms))


# -- snapshots -----------------------------------------------------------------------------


@pytest.mark.parametrize("conf_state", INVALID_CONF_STATES)
@pytest.mark.parametrize("term", TERMS)
@pytest.mark.parametrize("index", [1, 9])
def test_a_snapshot_with_an_invalid_configuration_is_rejected(
    index: int, term: int, conf_state: ConfState
) -> None:
    """The log stays unchanged, and the node accepts a valid snapshot afterwards."""
    raw = new_follower()
    raw.tick()
    with rejects(raw, MalformedMessage, r"invalid configuration|removed all voters"):
        raw.step(snapshot_message(index, 2, conf_state, message_term=term))
    raw.step(snapshot_message(9, 2, ConfState(voters=(1, 2))))
    assert raw.raft.raft_log.last_index() == 9


def test_a_snapshot_with_a_higher_term_than_its_message_is_rejected() -> None:
    raw = new_follower()
    with rejects(raw, MalformedMessage, "a snapshot of term 3, which is higher"):
        raw.step(snapshot_message(9, 3, ConfState(voters=(1, 2))))


def test_an_invalid_snapshot_does_not_end_a_campaign() -> None:
    raw = new_candidate()
    with rejects(raw, MalformedMessage, "invalid snapshot"):
        raw.step(snapshot_message(9, 2, INVALID_CONF_STATES[0]))
    assert role(raw) is Role.CANDIDATE


# -- snapshot requests ---------------------------------------------------------------------


@pytest.mark.parametrize(("requested", "hint"), [(3, 2), (2, 3), (FAR, FAR), (FAR, 0), (1, FAR)])
def test_a_snapshot_request_after_the_leaders_log_is_rejected(requested: int, hint: int) -> None:
    """No snapshot could satisfy it, and the request also acknowledges the end of the log."""
    raw = new_leader()
    assert raw.raft.raft_log.last_index() == 2
    with rejects(raw, MalformedMessage, "but the leader's log ends at 2"):
        raw.step(
            Message(
                MessageType.APPEND_RESPONSE,
                from_=2,
                term=raw.raft.term,
                index=1,
                reject=True,
                reject_hint=hint,
                log_term=raw.raft.term,
                request_snapshot=requested,
            )
        )
    progress = raw.raft.tracker.progress[2]
    assert (progress.pending_request_snapshot, raw.raft.raft_log.committed) == (0, 2)


def test_a_snapshot_request_for_the_whole_log_is_accepted() -> None:
    raw = new_leader()
    raw.step(
        Message(
            MessageType.APPEND_RESPONSE,
            from_=2,
            term=raw.raft.term,
            index=2,
            reject=True,
            reject_hint=2,
            log_term=raw.raft.term,
            request_snapshot=2,
        )
    )
    assert raw.raft.tracker.progress[2].pending_request_snapshot == 2


def test_a_rejection_with_a_hint_after_the_leaders_log_is_accepted() -> None:
    """The leader limits the next probe to its own log."""
    raw = new_leader()
    progress = raw.raft.tracker.progress[2]
    probed = progress.next_idx - 1
    raw.step(
        Message(
            MessageType.APPEND_RESPONSE,
            from_=2,
            term=raw.raft.term,
            index=probed,
            reject=True,
            reject_hint=FAR,
        )
    )
    assert progress.next_idx <= probed + 1
