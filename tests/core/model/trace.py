"""Traces: the events that lead to a violation, in the style of the golden scripts.

A trace omits the events that change no node (see `cluster.py`). So it can deliver a heartbeat or a
pre-vote response that no earlier line has sent.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from raftify.core import ConfState
from raftify.core.status import describe_conf_state
from tests.core.describe import describe_message
from tests.core.model.cluster import Cluster, Move, State
from tests.core.model.nodes import SavedNode
from tests.core.model.safety import Violation


@dataclass(frozen=True)
class Trace:
    #: Each move, with the state before it.
    steps: list[tuple[State, Move]]
    first_state: State
    violation: Violation

    def __str__(self) -> str:
        blocks = [["raft-state", "----", *map(_describe_node, self.first_state.nodes)]]
        blocks += [[*_describe_step(state, move)] for state, move in self.steps]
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
        return Trace(steps, first_state, violation)
    return None


def _describe_step(state: State, move: Move) -> Iterator[str]:
    command, arguments = move.event
    if command == "deliver":
        yield from (f"deliver-msgs {move.node_id}", "----")
        yield f"deliver {describe_message(arguments[0].value)}"
    else:
        yield " ".join([command.replace("_", "-"), str(move.node_id), *map(str, arguments)])
        yield "----"
    try:
        node, sent = state.nodes[move.node_id - 1].after(move.event)
    except Violation:
        return
    yield _describe_node(node)
    yield from (f"  send {describe_message(message.value)}" for message in sent)


def _describe_node(node: SavedNode) -> str:
    """Return for example `node 1 LEADER term=2 commit=2 log=[1/1 2/2] voters=(1 2)`."""
    view = node.view
    rows = enumerate(view.disk.log, start=view.disk.offset)
    log = " ".join(f"{row.term}/{index}" for index, row in rows)
    members = describe_conf_state(ConfState(*view.disk.members))
    role = view.role.name
    return f"node {view.id} {role} term={view.term} commit={view.commit} log=[{log}] {members}"
