"""A model checker for the core. It runs the real `RawNode` in all orders of events within a scope.

The files, in the order of reading:

    scopes.py     the bounds of each search
    safety.py     the properties of each state
    recovery.py   the property that each connected majority can commit again
    search.py     visits the states
    cluster.py    the states of a cluster, and the events between them
    nodes.py      the states of one node
    driver.py     a `RawNode`, and the events of one node
    disk.py       its storage
    frozen.py     copies of its objects
    trace.py      shortens and prints the events that lead to a violation

The scopes `approvals/*` use the same search for the runtime's decisions about failed entries:

    approval_cluster.py   replaces `Cluster`, with an abstract Raft and other properties
    approval_process.py   the real `Approvals`, and the events of one node

Reductions:

- The search skips a state that it has reached before with the same messages or more.
- The *merged* search also unites the networks of equal states. It visits each state of the exact
  search, and is much faster. But it can combine messages of different runs, so its alarm can be
  false. `check` therefore follows each alarm with an exact search.
"""

from __future__ import annotations

import gc
import heapq
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from itertools import combinations, count

from tests.core.model.approval_cluster import ApprovalCluster
from tests.core.model.cluster import Cluster, Move, State
from tests.core.model.safety import Violation
from tests.core.model.scopes import ApprovalScope, Scope
from tests.core.model.trace import Trace, shorten

#: The last move, and the path before it. Paths share their beginning, which saves memory.
_Path = tuple[Move, "_Path"] | None


@dataclass(frozen=True)
class Result:
    states: int
    #: True if the search has visited all states of the scope, without a violation.
    is_exhaustive: bool
    #: The events that lead to a violation.
    trace: Trace | None = None
    #: The merged search had an alarm, and the exact one has neither confirmed nor refuted it.
    has_open_alarm: bool = False


def check(
    scope: Scope | ApprovalScope, should_stop: Callable[[int], bool], *, merge: bool = True
) -> Result:
    """Search until no state is left, a property fails, or `should_stop(visited states)` is true."""
    gc.disable()  # nearly all objects live until the end, and the collector would double the time
    try:
        cluster = Cluster(scope) if isinstance(scope, Scope) else ApprovalCluster(scope)
        search = Search(cluster, merge=merge)
        moves = search.run(should_stop)
        has_alarm = moves is not None
        if has_alarm and merge:
            search = Search(cluster, merge=False)
            moves = search.run(should_stop)
    finally:
        gc.enable()
    states = len(search.networks)
    if moves is not None:
        return Result(states, is_exhaustive=False, trace=shorten(cluster, moves))
    if search.queue:
        return Result(states, is_exhaustive=False, has_open_alarm=has_alarm)
    return Result(states, is_exhaustive=True)


class Search:
    """One exact or merged search."""

    def __init__(self, cluster: Cluster, *, merge: bool) -> None:
        self._cluster = cluster
        self._merge = merge
        first = cluster.first_state()
        #: The networks with which each state was reached. None of them contains another one.
        self.networks = {first: [0]}
        #: A heap of the states to visit: the rank, a serial number, state, network and path.
        self.queue: list[tuple[int, int, State, int, _Path]] = [(0, 0, first, 0, None)]
        self._serial = count(1)
        self._pair_counts = Counter[object]()

    def run(self, should_stop: Callable[[int], bool]) -> list[Move] | None:
        """Return the moves that lead to a violation, or None."""
        cluster = self._cluster
        while self.queue and not should_stop(len(self.networks)):
            _, _, state, network, path = heapq.heappop(self.queue)
            known = self.networks[state]
            if network not in known:
                continue  # the state was reached with more messages meanwhile
            next_path = path
            try:
                cluster.check(state)
                known.remove(network)
                network = cluster.saturate(state, network)
                known.append(network)
                for move in cluster.moves(state, network):
                    next_path = (move, path)
                    after, sent = cluster.execute(state, move)
                    self._add(after, network | sent, next_path)
            except Violation:
                return _moves_of(next_path)
        return None

    def _add(self, state: State, network: int, path: _Path) -> None:
        known = self.networks.setdefault(state, [])
        for other in known:
            if network | other == other:
                return
            if self._merge:
                network |= other
        known[:] = [other for other in known if network | other != network] + [network]
        heapq.heappush(self.queue, (self._rank(state), next(self._serial), state, network, path))

    def _rank(self, state: State) -> int:
        """Return a low rank for a state with a rare pair of nodes. Equal ranks are breadth first.

        An exact search of a large scope does not end, and this order finds a fault much earlier.
        """
        if self._merge:
            return 0
        pairs = [(a.outline, b.outline, state.used) for a, b in combinations(state.nodes, 2)]
        self._pair_counts.update(pairs)
        return min(self._pair_counts[pair] for pair in pairs)


def _moves_of(path: _Path) -> list[Move]:
    moves = []
    while path is not None:
        move, path = path
        moves.append(move)
    return moves[::-1]
