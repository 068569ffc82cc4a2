"""Nodes and values for the tests of invalid input."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from raftify.core.raw_node import RawNode
from raftify.core.types import (
    ConfState,
)
from raftify.errors import RaftifyError
from tests.core.changes import ready_leader
from tests.core.network import all_entries, step_append, take_messages
from tests.support.core.raw_nodes import initial_storage, new_raw_node

VOTERS = [1, 2, 3]
FAR = 1 << 63


def new_leader(voters: list[int] | None = None) -> RawNode:
    return ready_leader(voters or VOTERS)


def new_follower() -> RawNode:
    """Return a follower of node 2 at term 2 with the entries 2 and 3 of term 2.

    Entry 2 is committed.
    """
    raw = new_raw_node(initial_storage(VOTERS))
    step_append(raw, (2, 2), (3, 2), commit=2)
    take_messages(raw)
    return raw


@contextmanager
def rejects(raw: RawNode, error: type[RaftifyError], text: str) -> Iterator[None]:
    """Expect `error`, and check that the state does not change."""
    before = state(raw)
    with pytest.raises(error, match=text):
        yield
    assert state(raw) == before
    raw.tick()


INVALID_CONF_STATES = [
    ConfState(voters=(1, 2), learners=(2,)),
    ConfState(voters=(1, 2), voters_outgoing=(1, 3), learners=(3,)),
    ConfState(voters=(1, 2), learners_next=(2,)),
    ConfState(voters=(1, 2), voters_outgoing=(1, 3), learners_next=(2,)),
    ConfState(voters=(1, 2), auto_leave=True),
    ConfState(learners=(1,)),
]


def state(raw: RawNode) -> tuple[object, ...]:
    core = raw.raft
    return (
        core.hard_state(),
        core.soft_state(),
        core.election_elapsed,
        [(entry.term, entry.index) for entry in all_entries(core.raft_log)],
        core.tracker.conf,
        {i: (p.matched, p.next_idx, p.state) for i, p in core.tracker.progress.items()},
        core.pending_conf_index,
        list(core.msgs),
    )
