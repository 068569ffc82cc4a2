"""Cluster: the states of a whole cluster in one scope, and the events between them.

A state has the nodes, the history, and the limited events that were used. The *network* belongs to
it, too: the set of all messages that were ever sent, as the bits of an integer.

Reductions:

- A message stays in the network forever. It can arrive at any later time, any number of times, or
  never. So losses, repetitions and reorderings need no events.
- An event that changes no node only adds messages, such as a heartbeat or a pre-vote response. More
  messages never prevent an event, so `saturate` executes all such events at once.
- Old messages of one type and sender count as one, because `check_term` reads nothing else of them.
  The exception is a pre-vote response, whose commit index it reads.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import combinations
from typing import NamedTuple

from raftify.core import ConfState, Message, MessageType, Role, SnapshotStatus
from raftify.core.raw_node import describe_conf_state
from tests.core.describe import describe_message
from tests.core.model.disk import Disk, Row
from tests.core.model.frozen import Frozen
from tests.core.model.nodes import NodeTable, SavedNode
from tests.core.model.recovery import Connected, Recovery
from tests.core.model.safety import History, Violation, check_log_matching, observe
from tests.core.model.scopes import Event, Scope


class State(NamedTuple):
    nodes: tuple[SavedNode, ...]
    history: History
    #: The field of `Scope` that limits each used event, in alphabetical order.
    used: tuple[str, ...] = ()


class Move(NamedTuple):
    """An event of one node. `limit` is the field of `Scope` that counts it, if there is one."""

    node_id: int
    event: Event
    limit: str = ""


class Cluster:
    """Computes and checks the states of one scope."""

    def __init__(self, scope: Scope) -> None:
        self._scope = scope
        self.table = NodeTable(scope)
        self._recovery = Recovery(scope)
        self._checked: set[tuple[tuple[SavedNode, ...], History]] = set()
        self._bits: dict[Frozen[Message], int] = {}
        #: The bits of the messages to each node.
        self._inboxes = dict.fromkeys(scope.ids, 0)
        #: The results of `_free_moves`, by the node and the messages to it.
        self._moves: dict[tuple[SavedNode, int], tuple[int, list[Move]]] = {}

    def first_state(self) -> State:
        """Return the state in which node 1 leads in term 2, and all members have its entry."""
        scope = self._scope
        members = scope.first_members
        disk = Disk(offset=1, log=(Row(1),), hard_state=(1, 0, 1), applied=1, members=members)
        ids = members.voters + members.learners
        nodes = [self.table.start(i, disk if i in ids else Disk()) for i in scope.ids]
        connected = Connected(nodes, History())
        connected.run(1, Event("tick_election"))
        connected.lost = MessageType.APPEND
        for node_id, event in scope.setup:
            connected.run(node_id, event)
        return State(tuple(connected.nodes.values()), connected.history)

    def check(self, state: State) -> None:
        """Check the properties that concern several nodes. `execute` checks the others."""
        if (state.nodes, state.history) not in self._checked:
            for a, b in combinations(state.nodes, 2):
                check_log_matching(a.view.disk, b.view.disk)
            self._recovery.check(state.nodes, state.history)
            self._checked.add((state.nodes, state.history))

    def saturate(self, state: State, network: int) -> int:
        """Return `network` with all messages that the nodes can send without changing."""
        before = None
        while network != before:
            before = network
            for node in self._running(state):
                network |= self._free_moves(node, network)[0]
        return network

    def moves(self, state: State, network: int) -> Iterator[Move]:
        """Yield each move that the scope allows."""
        for node in self._running(state):
            yield from self._free_moves(node, network)[1]
            yield from self._limited_moves(node, state.used)

    def execute(self, state: State, move: Move) -> tuple[State, int]:
        """Return the state after `move` and the bits of the sent messages, or raise Violation."""
        nodes, history, used = state
        before = nodes[move.node_id - 1]
        node, sent = before.after(move.event)
        if move.limit:
            if node is before and not sent:  # the core has rejected it
                return state, 0
            used = tuple(sorted((*used, move.limit)))
        if move.limit == "reads":
            history = history._replace(reads=(*history.reads, history.commit))
        if node.view != before.view:
            history = observe(history, node.view)
        nodes = (*nodes[: node.id - 1], node, *nodes[node.id :])
        return State(nodes, history, used), self.bits(sent)

    def bits(self, messages: Iterable[Frozen[Message]]) -> int:
        bits = 0
        for message in messages:
            if message not in self._bits:
                self._bits[message] = 1 << len(self._bits)
                self._inboxes[message.value.to] |= self._bits[message]
            bits |= self._bits[message]
        return bits

    def describe_state(self, state: State) -> Iterator[str]:
        return map(_describe_node, state.nodes)

    def describe_move(self, state: State, move: Move) -> Iterator[str]:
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

    def _running(self, state: State) -> list[SavedNode]:
        return [node for node in state.nodes if node.id not in self._scope.frozen]

    def _free_moves(self, node: SavedNode, network: int) -> tuple[int, list[Move]]:
        """Return the messages of the unlimited events that do not change `node`, and the others."""
        inbox = network & self._inboxes[node.id]
        if known := self._moves.get((node, inbox)):
            return known
        scope = self._scope
        added = 0
        moves = []
        for event in (*self._deliveries(node, inbox), *node.pending_work, *self._timers(node)):
            try:
                after, sent = node.after(event)
            except Violation:
                moves.append(Move(node.id, event))  # `execute` raises it again, as part of a trace
                continue
            if after is node:
                added |= self.bits(sent)
            # A repeated request for a read would start any number of rounds.
            elif after.view.term <= scope.max_term and after.read_rounds <= scope.reads + 1:
                moves.append(Move(node.id, event))
        self._moves[node, inbox] = added, moves
        return added, moves

    def _deliveries(self, node: SavedNode, inbox: int) -> list[Event]:
        distinct: dict[object, Frozen[Message]] = {}
        for frozen in [message for message, bit in self._bits.items() if bit & inbox]:
            message = frozen.value
            is_old = 0 < message.term < node.view.term
            if is_old and message.msg_type is not MessageType.REQUEST_PRE_VOTE_RESPONSE:
                distinct.setdefault((message.msg_type, message.from_), frozen)
            else:
                distinct[frozen] = frozen
        events = [Event("deliver", (message, False)) for message in distinct.values()]
        if node.view.role is Role.PRE_CANDIDATE:  # its reaction to a rival depends on its timer
            events += [
                Event("deliver", (message, True))
                for message in distinct.values()
                if message.value.msg_type is MessageType.REQUEST_PRE_VOTE
            ]
        return events

    def _timers(self, node: SavedNode) -> Iterator[Event]:
        if node.id in self._scope.timers:
            # A leader can lose its quorum at any time, so its check needs no states.
            yield Event("step_down" if node.leads else "tick_election")
        if node.id in self._scope.suspects:
            yield Event("suspect_leader")
        if node.leads:
            yield Event("tick_heartbeat")
        if node.transfers:
            yield Event("tick_election")
        for to in node.snapshot_targets:
            for status in SnapshotStatus:
                yield Event("report_snapshot", (to, status.name))

    def _limited_moves(self, node: SavedNode, used: tuple[str, ...]) -> Iterator[Move]:
        scope = self._scope
        if node.leads and (number := used.count("changes")) < len(scope.changes):
            yield Move(node.id, Event("propose_conf_change", (scope.changes[number],)), "changes")
        if node.leads and (number := used.count("proposals")) < scope.proposals:
            yield Move(node.id, Event("propose", (f"write{number}",)), "proposals")
        if node.leads and (number := used.count("runs")) < scope.runs:
            yield Move(node.id, Event("propose_run", (f"run{number}",)), "runs")
        if node.leads and used.count("transfers") < scope.transfers:
            for target in {*scope.ids} - {node.id}:
                yield Move(node.id, Event("transfer_leadership", (target,)), "transfers")
        if node.leader_id and (number := used.count("reads")) < scope.reads:
            yield Move(node.id, Event("read_index", (number,)), "reads")
        if used.count("crashes") < scope.crashes:
            yield Move(node.id, Event("crash"), "crashes")
        if not node.pending_work and used.count("snapshots") < scope.snapshots:
            yield Move(node.id, Event("compact"), "snapshots")
            yield Move(node.id, Event("request_snapshot"), "snapshots")


def _describe_node(node: SavedNode) -> str:
    """Return for example `node 1 LEADER term=2 commit=2 log=[1/1 2/2] voters=(1 2)`."""
    view = node.view
    rows = enumerate(view.disk.log, start=view.disk.offset)
    log = " ".join(f"{row.term}/{index}" for index, row in rows)
    members = describe_conf_state(ConfState(*view.disk.members))
    role = view.role.name
    return f"node {view.id} {role} term={view.term} commit={view.commit} log=[{log}] {members}"
