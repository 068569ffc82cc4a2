"""Replication: appends and their responses, heartbeats, commits and proposals."""

from __future__ import annotations

import pytest

from raftify.core.progress import ProgressState
from raftify.core.types import ConfChange, Entry, Message, MessageType, Role
from raftify.errors import (
    Compacted,
    InvariantViolation,
    NoLeader,
    ProposalDropped,
    StoreIdMismatch,
)
from tests.core.network import (
    Network,
    Node,
    acknowledge_append,
    all_entries,
    entries,
    make_leader,
    persist_ready,
    role,
    storage_with_log,
    take_messages,
)
from tests.support.core.memory_storage import MemoryStorage
from tests.support.core.raw_nodes import config, initial_storage, new_raw_node

VOTERS = [1, 2, 3]


def test_a_leader_counts_its_own_entry_only_after_the_sync() -> None:
    """Thesis 10.2.1: the leader sends appends during its own write, and can commit before it."""
    raw = new_raw_node(initial_storage(VOTERS))
    make_leader(raw)
    acknowledge_append(raw, 2, 2)
    raw.propose(b"", b"x")
    assert any(m.entries for m in take_messages(raw)), "sent before the own sync"
    acknowledge_append(raw, 2, 3)
    assert raw.raft.raft_log.committed == 2
    acknowledge_append(raw, 3, 3)
    assert raw.raft.raft_log.committed == 3
    assert raw.raft.raft_log.persisted == 2
    ready = raw.ready()
    assert [e.index for e in ready.committed_entries] == [2], (
        "entry 3 is not persisted on this node"
    )


def test_a_minority_commits_nothing_and_its_entries_are_replaced() -> None:
    network = Network.of(range(1, 6))
    network.elect(1)
    network.isolate(1, 2)
    network.propose(1, b"lost", b"lost too")
    assert network.committed()[1] == 2
    network.elect(3)
    network.propose(3, b"kept")
    network.recover()
    network.tick(3)
    assert [node.applied for node in network.nodes.values()] == [[b"kept"]] * 5
    assert len({tuple(node.terms()) for node in network.nodes.values()}) == 1


def test_a_new_leader_starts_with_match_index_0() -> None:
    """async-raft#113: match indexes start at 0.

    Otherwise unavailable nodes count for the quorum.
    """
    raw = new_raw_node(initial_storage([1, 2, 3]))
    make_leader(raw)
    progress = raw.status().progress
    assert {i: p.matched for i, p in progress.items()} == {1: 2, 2: 0, 3: 0}
    assert {i: p.next_idx for i, p in progress.items()} == {1: 3, 2: 2, 3: 2}


def test_an_unavailable_node_has_match_index_0() -> None:
    network = Network.of(range(1, 6))
    network.isolate(4)
    network.elect(1)
    network.propose(1, b"a", b"b")
    assert network[1].raw.status().progress[4].matched == 0


# -- append responses ------------------------------------------------------------------------


def new_leader(**settings: object) -> Node:
    """Return a leader of three nodes at term 2. Its log ends at index 2 and is persisted."""
    node = Node(config(1, **settings), initial_storage(VOTERS))
    make_leader(node.raw)
    return node


@pytest.mark.parametrize(
    ("index", "reject", "hint", "matched", "next_idx", "sends", "committed"),
    [
        # An outdated response changes nothing.
        (0, False, 0, 0, 2, 0, 1),
        # A rejection moves the probe back.
        (1, True, 0, 0, 1, 1, 1),
        # An acknowledgement increases the match index and the commit index.
        (2, False, 0, 2, 3, 1, 2),
    ],
)
def test_append_responses_update_the_progress(
    index: int, reject: bool, hint: int, matched: int, next_idx: int, sends: int, committed: int
) -> None:
    raw = new_leader().raw
    raw.step(
        Message(
            MessageType.APPEND_RESPONSE,
            from_=2,
            term=2,
            index=index,
            reject=reject,
            reject_hint=hint,
        )
    )
    progress = raw.status().progress[2]
    assert (progress.matched, raw.raft.raft_log.committed) == (matched, committed)
    sent = [m for m in take_messages(raw) if m.to == 2]
    assert len(sent) == sends
    if reject:
        # Entry 1 is compacted, so the follower needs a snapshot.
        assert sent[0].msg_type is MessageType.SNAPSHOT
    else:
        assert progress.next_idx == next_idx


def test_an_outdated_rejection_is_ignored() -> None:
    raw = new_leader().raw
    acknowledge_append(raw, 2, 2)
    take_messages(raw)
    raw.step(Message(MessageType.APPEND_RESPONSE, from_=2, term=2, index=1, reject=True))
    assert take_messages(raw) == []
    assert raw.status().progress[2].state is ProgressState.REPLICATE


def test_a_new_commit_index_is_sent_to_all_followers() -> None:
    raw = new_leader().raw
    acknowledge_append(raw, 2, 2)
    raw.propose(b"", b"x")
    persist_ready(raw)
    take_messages(raw)
    acknowledge_append(raw, 2, 3)
    assert (2, 3) in [(m.to, m.commit) for m in take_messages(raw)]


def test_skip_bcast_commit_waits_for_the_next_message() -> None:
    raw = new_leader(skip_bcast_commit=True).raw
    for follower in (2, 3):
        acknowledge_append(raw, follower, 2)
    # While a membership change may be pending, commit indexes are sent immediately. Apply all
    # entries.
    persist_ready(raw)
    raw.advance_apply()
    take_messages(raw)
    raw.propose(b"", b"x")
    persist_ready(raw)
    take_messages(raw)
    acknowledge_append(raw, 2, 3)
    assert raw.raft.raft_log.committed == 3
    assert take_messages(raw) == []
    raw.skip_bcast_commit(skip=False)
    raw.propose(b"", b"y")
    persist_ready(raw)
    take_messages(raw)
    acknowledge_append(raw, 2, 4)
    assert {m.to for m in take_messages(raw)} == {2, 3}


def test_skip_bcast_commit_does_not_delay_a_configuration_change() -> None:
    raw = new_leader(skip_bcast_commit=True).raw
    for follower in (2, 3):
        acknowledge_append(raw, follower, 2)
    persist_ready(raw)
    raw.advance_apply()
    raw.propose_conf_change(b"", ConfChange(node_id=4))
    persist_ready(raw)
    take_messages(raw)
    acknowledge_append(raw, 2, 3)
    assert {(m.to, m.commit) for m in take_messages(raw)} == {(2, 3), (3, 3)}


def test_the_search_is_short_for_a_follower_with_several_conflicting_terms() -> None:
    network = Network(
        [
            Node(config(1), storage_with_log([1, 2], [1, 3, 3, 3, 3, 3, 3, 3, 7])),
            Node(config(2), storage_with_log([1, 2], [1, 3, 3, 4, 4, 5, 5, 5, 6])),
        ]
    )
    network.elect(1)
    rejections = [m for m in network.log if m.msg_type is MessageType.APPEND_RESPONSE and m.reject]
    assert len(rejections) <= 2
    assert network[2].terms() == network[1].terms()


def test_the_response_to_an_outdated_append_has_its_last_index() -> None:
    raw = new_raw_node(storage_with_log(VOTERS, [1, 1, 1], commit=3))
    raw.step(Message(MessageType.APPEND, from_=2, term=1, index=1, log_term=1))
    [response] = take_messages(raw)
    assert (response.index, response.commit, response.reject) == (1, 3, False)


def test_a_follower_stops_if_its_storage_has_no_term_for_an_entry() -> None:
    class MissingTerm(MemoryStorage):
        def term(self, index: int) -> int:
            if index == 2:
                raise Compacted("forgot")
            return super().term(index)

    storage = MissingTerm()
    storage.set_conf_state(initial_storage(VOTERS).initial_state().conf_state)
    storage.append(entries((1, 1), (2, 1)))
    raw = new_raw_node(storage)
    with pytest.raises(InvariantViolation, match="no term for entry 2"):
        raw.step(Message(MessageType.APPEND, from_=2, term=1, index=2, log_term=1))


# -- heartbeats ------------------------------------------------------------------------------


def test_a_heartbeat_never_commits_entries_that_may_not_match() -> None:
    """scylladb#10578: after its match index, a follower may have entries of a former leader."""
    network = Network(
        [
            Node(config(1), storage_with_log(VOTERS, [1, 2, 2, 2], term=2)),
            Node(config(2), storage_with_log(VOTERS, [1, 2, 2, 2], term=2)),
            Node(config(3), storage_with_log(VOTERS, [1, 1, 1, 1, 1], term=1)),
        ]
    )
    network.drop(1, 3)
    network.elect(1)
    assert network.committed() == {1: 5, 2: 5, 3: 0}
    network.recover()
    network.ignore(MessageType.APPEND)
    network.tick(1)
    beats = [m for m in network.log if m.msg_type is MessageType.HEARTBEAT and m.to == 3]
    assert [m.commit for m in beats] == [0]
    assert network.committed()[3] == 0
    network.recover()
    network.tick(1)
    network.tick(1)
    assert network[3].terms() == network[1].terms()


@pytest.mark.parametrize(("commit", "expected"), [(3, 3), (1, 2)])
def test_a_heartbeat_advances_the_commit_index(commit: int, expected: int) -> None:
    raw = new_raw_node(storage_with_log(VOTERS, [1, 1, 1], commit=2))
    raw.step(Message(MessageType.HEARTBEAT, from_=2, term=1, commit=commit, context=b"c"))
    [response] = take_messages(raw)
    assert (response.msg_type, response.commit, response.context) == (
        MessageType.HEARTBEAT_RESPONSE,
        expected,
        b"c",
    )


def test_a_node_that_lost_its_log_stops_with_a_clear_error() -> None:
    """etcd-io/raft#25, etcd#10166: a wiped node must raise a clear error and must not vote."""
    network = Network.of(VOTERS)
    network.elect(1)
    network.propose(1, b"a")
    network.nodes[3] = Node(config(3), initial_storage(VOTERS))
    beat = Message(MessageType.HEARTBEAT, from_=1, to=3, term=2, commit=3)
    with pytest.raises(StoreIdMismatch, match="lost acknowledged entries"):
        network[3].raw.step(beat)
    with pytest.raises(InvariantViolation, match="stopped after a fatal error"):
        network[3].raw.step(Message(MessageType.REQUEST_VOTE, from_=2, term=9))


def test_ping_sends_heartbeats_only_at_the_leader() -> None:
    raw = new_raw_node(initial_storage(VOTERS))
    raw.ping()
    assert take_messages(raw) == []
    make_leader(raw)
    raw.ping()
    assert sorted((m.msg_type, m.to) for m in take_messages(raw)) == [
        (MessageType.HEARTBEAT, 2),
        (MessageType.HEARTBEAT, 3),
    ]


def test_lost_append_responses_are_repaired_by_a_heartbeat() -> None:
    network = Network.of(VOTERS)
    network.elect(1)
    network.ignore(MessageType.APPEND_RESPONSE)
    network.propose(1, b"a")
    assert network.committed()[1] == 2
    network.recover()
    network.tick(1)
    assert network.committed()[1] == 3


# -- proposals -------------------------------------------------------------------------------


def test_a_follower_forwards_proposals() -> None:
    raw = new_raw_node(initial_storage(VOTERS))
    raw.step(Message(MessageType.HEARTBEAT, from_=2, term=1))
    take_messages(raw)
    raw.propose(b"ctx", b"x")
    [forwarded] = take_messages(raw)
    assert (forwarded.msg_type, forwarded.to, forwarded.from_, forwarded.term) == (
        MessageType.PROPOSE,
        2,
        1,
        0,
    )
    assert [(e.data, e.context) for e in forwarded.entries] == [(b"x", b"ctx")]


def test_proposal_forwarding_can_be_disabled() -> None:
    """etcd-io/raft#73."""
    raw = new_raw_node(initial_storage(VOTERS), disable_proposal_forwarding=True)
    raw.step(Message(MessageType.HEARTBEAT, from_=2, term=1))
    take_messages(raw)
    with pytest.raises(ProposalDropped, match="the leader, node 2"):
        raw.propose(b"", b"x")
    assert take_messages(raw) == []


def test_proposals_without_a_leader_raise_no_leader() -> None:
    raw = new_raw_node(initial_storage(VOTERS))
    with pytest.raises(NoLeader, match="no leader is known at term 1"):
        raw.propose(b"", b"x")
    raw.campaign()
    with pytest.raises(NoLeader, match="an election is in progress"):
        raw.propose(b"", b"x")


def test_a_proposal_delivered_twice_becomes_two_independent_entries() -> None:
    network = Network.of(VOTERS)
    network.elect(1)
    forwarded = Message(
        MessageType.PROPOSE, from_=2, to=1, entries=[Entry(data=b"x", context=b"c")]
    )
    network.deliver([forwarded, forwarded])
    network.settle()
    assert [(e.index, e.data, e.context) for e in all_entries(network.raft(1).raft_log)[1:]] == [
        (3, b"x", b"c"),
        (4, b"x", b"c"),
    ]
    assert forwarded.entries == [Entry(data=b"x", context=b"c")]


def test_an_empty_batch_raises() -> None:
    raw = new_leader().raw
    with pytest.raises(InvariantViolation, match="at least one entry"):
        raw.propose_batch([])


def test_a_leader_steps_down_at_a_higher_term() -> None:
    raw = new_leader().raw
    raw.step(Message(MessageType.APPEND_RESPONSE, from_=2, term=5))
    assert (role(raw), raw.raft.term) == (Role.FOLLOWER, 5)
    assert raw.status().progress == {}
