"""NodeState: waiting for conditions."""

from __future__ import annotations

import asyncio

import pytest

from raftify.core.types import ConfState
from raftify.errors import ConfigError, DeadlineExceeded, NodeStopped
from raftify.node.shared.state import NodeSetup, NodeState
from raftify.settings.peers import Membership, Peer
from raftify.storage.interface import StoreIdentity
from raftify.wire.report import RunningState
from tests.support.simulation import virtual_time


def make_state() -> NodeState:
    state = NodeState(StoreIdentity("c", 1, "own"), NodeSetup("n1:1"), Membership())
    state.running = RunningState.RUNNING
    return state


async def test_a_condition_that_is_true_needs_no_timer(monkeypatch: pytest.MonkeyPatch) -> None:
    """A timer for each proposal on a leader reduced the throughput by a third."""

    def fail(delay: float | None) -> asyncio.Timeout:
        raise AssertionError(f"a timer of {delay} s was created")

    monkeypatch.setattr(asyncio, "timeout", fail)
    state = make_state()
    await state.wait_until(lambda: True, timeout=5, what="this")
    with pytest.raises(AssertionError, match="a timer of 5 s"):
        await state.wait_until(lambda: False, timeout=5, what="this")


async def test_wait_until_a_change_or_the_deadline() -> None:
    state = make_state()
    waiting = asyncio.create_task(
        state.wait_until(lambda: state.term == 3, timeout=5, what="term 3")
    )
    await asyncio.sleep(0)
    state.term = 3
    state.notify()
    await waiting
    with pytest.raises(DeadlineExceeded, match="term 4 did not happen within 0 s"):
        await state.wait_until(lambda: state.term == 4, timeout=0, what="term 4")


async def test_waiting_fails_if_the_node_stopped_or_runs_on_another_event_loop() -> None:
    state = make_state()
    waiting = asyncio.create_task(state.wait_forever_until(lambda: False))
    await asyncio.sleep(0)
    state.running = RunningState.STOPPED
    state.notify()
    with pytest.raises(NodeStopped, match=r"\(node 1\) is stopped"):
        await waiting
    with pytest.raises(NodeStopped, match=r"\(node 1\) is stopped"):
        await state.wait_until(lambda: True, timeout=5, what="this")
    state = make_state()
    state.loop = asyncio.new_event_loop()
    try:
        with pytest.raises(ConfigError, match="runs on another event loop"):
            await state.wait_until(lambda: True, timeout=5, what="this")
    finally:
        state.loop.close()


@virtual_time
async def test_each_waiter_returns_at_its_own_index() -> None:
    state = make_state()
    late, early, expired, cancelled = (
        asyncio.create_task(state.wait_for_applied(index, timeout=timeout))
        for index, timeout in [(9, 60), (5, 60), (5, 1), (2, 60)]
    )
    with pytest.raises(DeadlineExceeded, match=r"did not catch up .* within 1 s: it lags behind"):
        await expired
    cancelled.cancel()
    state.applied = 8
    state.notify()
    await early
    assert not late.done()
    state.running = RunningState.STOPPED
    state.notify()
    with pytest.raises(NodeStopped):
        await late


@virtual_time
async def test_expired_waiters_use_no_memory() -> None:
    state = make_state()
    for index in range(1, 50):
        with pytest.raises(DeadlineExceeded):
            await state.wait_for_applied(index, timeout=1)
    assert (state._index_waiters._waiters, state._index_waiters.indexes) == ({}, [])


@pytest.mark.parametrize(("node_id", "has_joined"), [(1, True), (2, False), (3, True), (4, False)])
def test_a_voter_that_is_being_added_or_removed_has_not_joined(
    node_id: int, has_joined: bool
) -> None:
    """Node 4 replaces node 2, and node 3 becomes a learner."""
    joint = ConfState((1, 4), voters_outgoing=(1, 2, 3), learners_next=(3,), auto_leave=True)
    peers = {i: Peer(i, f"n{i}:1") for i in (1, 2, 3, 4)}
    membership = Membership(conf_state=joint, peers=peers)
    state = NodeState(StoreIdentity("c", node_id, "own"), NodeSetup(f"n{node_id}:1"), membership)
    assert state.has_joined() is has_joined
