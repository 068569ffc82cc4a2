"""The model checker as a test of the core, and the tests of the checker itself."""

from __future__ import annotations

from dataclasses import replace
from random import Random

import pytest

from tests.core.model.cluster import Cluster, State
from tests.core.model.driver import Driver
from tests.core.model.scopes import CHANGES, SCOPES, Scope
from tests.core.model.search import Search, check
from tests.core.model.trace import Trace

pytestmark = pytest.mark.slow


_TWO_NODES = [name for name, change in CHANGES.items() if len(change.ids) == 2]
_SUBJECTS = ["write", "crash", "snapshot", "read", "election"]
SMALL = [
    *(f"{subject}/{change}" for subject in _SUBJECTS for change in _TWO_NODES),
    *(f"alone/{change}" for change in CHANGES if change != "replace"),
    "write/add-third",
    "write/leader-of-3-leaves",
    "failover",
    "suspicions",
    "runs/snapshot",
    "runs/election",
    "runs/crash",
]
#: These scopes take too long, or do not end. Each finds a fault of scripts/mutation/faults.
LARGE = [
    "busy/demote-leader",
    "no-pre-vote/add-third",
    "votes",
    "diverged",
    "two-changes",
    "slow-apply",
    "disks",
    "reads",
    "manual",
    "runs/conflict",
]
#: A limit in states gives the same result on each machine. A small scope stays far below it.
MAX_STATES = 15_000


def at_limit(states: int) -> bool:
    return states > MAX_STATES


@pytest.mark.parametrize("name", SMALL)
def test_all_states_of_a_small_scope_have_the_properties(name: str) -> None:
    result = check(SCOPES[name], at_limit)
    assert result.trace is None, f"\n{result.trace}"
    assert result.is_exhaustive


@pytest.mark.parametrize("name", LARGE)
def test_the_first_states_of_a_large_scope_have_the_properties(name: str) -> None:
    result = check(SCOPES[name], at_limit, merge=False)
    assert result.trace is None, f"\n{result.trace}"


# -- the reasons for two rules of a node ----------------------------------------------------


def violation_of(scope: Scope) -> Trace:
    trace = check(scope, at_limit).trace
    assert trace is not None
    return trace


def test_a_change_is_not_complete_when_only_the_leader_knows_of_its_commit() -> None:
    trace = violation_of(replace(SCOPES["alone/add-third"], waits_for_majority=False))
    assert trace.violation.name == "recovery"
    commands = [block.splitlines()[0] for block in str(trace).split("\n\n")]
    assert commands == [
        "raft-state",
        "propose-conf-change 1 v3",
        "deliver-msgs 2",
        "deliver-msgs 1",
        "# Violation of recovery: the nodes (2, 3) commit nothing, with voters=(1 2 3)",
    ]


def test_a_leader_without_check_quorum_can_lead_forever_without_a_commit() -> None:
    scope = replace(CHANGES["add-third"], timers=(2,), options={"check_quorum": False})
    assert violation_of(scope).violation.name == "recovery"


# -- the reductions -------------------------------------------------------------------------


#: If these events were frequent, a random run would commit nothing.
_DISTURBING = {"crash", "request_snapshot", "step_down", "tick_election", "transfer_leadership"}


def all_states(cluster: Cluster) -> set[State]:
    """Return the states of a search that skips only an equal state with an equal network."""
    seen = {(cluster.first_state(), 0)}
    queue = [*seen]
    for state, reached_with in queue:
        network = cluster.saturate(state, reached_with)
        for move in cluster.moves(state, network):
            after, sent = cluster.execute(state, move)
            if (after, network | sent) not in seen:
                seen.add((after, network | sent))
                queue.append((after, network | sent))
    return {state for state, _ in seen}


@pytest.mark.parametrize("name", ["election/add-second", "snapshot/swap"])
def test_the_searches_lose_no_state(name: str) -> None:
    """In these scopes, the same state is reached with different networks."""
    cluster = Cluster(SCOPES[name])
    exact = Search(cluster, merge=False)
    merged = Search(cluster, merge=True)
    for search in (exact, merged):
        assert search.run(at_limit) is None
        assert not search.queue
    assert all_states(cluster) == exact.networks.keys() <= merged.networks.keys()


@pytest.mark.parametrize("seed", range(5))
def test_saved_nodes_behave_like_nodes_that_are_never_saved(seed: int) -> None:
    scope = Scope(2, 1, max_term=99, changes=("v3 l1", "r2"), slow_disks=(2,))
    scope = replace(scope, proposals=2, crashes=2, transfers=2, reads=2, snapshots=2)
    cluster = Cluster(scope)
    random = Random(seed)
    state = cluster.first_state()
    network = 0
    drivers = {node.id: Driver.load(node.frozen, scope) for node in state.nodes}
    for _ in range(200):
        network = cluster.saturate(state, network)
        moves = [*cluster.moves(state, network)]
        weights = [1 if move.event.command in _DISTURBING else 50 for move in moves]
        (move,) = random.choices(moves, weights)
        state, sent = cluster.execute(state, move)
        network |= sent
        driver = drivers[move.node_id]
        driver.reset_timers()
        assert cluster.bits(map(cluster.table.freezer.freeze, driver.run(move.event))) == sent
        view = state.nodes[move.node_id - 1].view
        assert (driver.raw.role, driver.visible) == (view.role, view.disk)
        assert driver.answers == view.answers
    assert any(driver.visible.members != scope.first_members for driver in drivers.values())
