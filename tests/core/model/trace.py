"""Traces: the events that lead to a violation, in the style of the golden scripts.

A trace omits the events that change no node (see `cluster.py`). So it can deliver a heartbeat or a
pre-vote response that no earlier line has sent.
"""

from __future__ import annotations

from dataclasses import dataclass

from tests.core.model.cluster import Cluster, Move, State
from tests.core.model.safety import Violation


@dataclass(frozen=True)
class Trace:
    cluster: Cluster
    #: Each move, with the state before it.
    steps: list[tuple[State, Move]]
    first_state: State
    violation: Violation

    def __str__(self) -> str:
        blocks = [["raft-state", "----", *self.cluster.describe_state(self.first_state)]]
        blocks += [[*self.cluster.describe_move(state, move)] for state, move in self.steps]
        notes = getattr(self.violation, "__notes__", [])
        blocks.append([f"# Violation of {self.violation}", *(f"# {note}" for note in notes)])
        return "\n\n".join("\n".join(lines) for lines in blocks)


def shorten(cluster: Cluster, moves: list[Move]) -> Trace:
    """Return the trace of `moves`, without each move that the violation does not need."""
    shortest = _replay(cluster, moves)
    assert shortest is not None, "the search has returned a path that has no violation"
    position = len(moves) - 1
    while position >= 0:
        moves = [move for _, move in shortest.steps]
        trace = _replay(cluster, moves[:position] + moves[position + 1 :])
        if trace is not None and trace.violation.name == shortest.violation.name:
            shortest = trace
        position = min(position, len(shortest.steps)) - 1
    return shortest


def _replay(cluster: Cluster, moves: list[Move]) -> Trace | None:
    """Return the trace up to the first violation, or None. Impossible moves are omitted."""
    first_state = cluster.first_state()
    state = first_state
    network = 0
    steps = []
    try:
        cluster.check(state)
        for move in moves:
            network = cluster.saturate(state, network)
            if move in cluster.moves(state, network):
                steps.append((state, move))
                state, sent = cluster.execute(state, move)
                network |= sent
                cluster.check(state)
    except Violation as violation:
        return Trace(cluster, steps, first_state, violation)
    return None
