"""The property *recovery*: from each state, each connected majority can commit again.

The check stops all other nodes, and loses the messages in flight. Then the timers of the running
nodes expire one at a time, in a fixed order, and all their messages arrive. A leader must commit a
new entry, and leave a joint configuration. The safety properties are checked meanwhile.

A majority is a set of nodes that is a quorum of the committed configuration, and of each pending
configuration in their logs.

There is one known limit, because a change takes effect when it is applied. For example, the voters
1 and 2 add voter 3, and only leader 1 knows that the change is committed. Node 2 then still needs
the vote of node 1. So a node returns from a membership change only when a majority of the new
voters knows of the commit (`members/removal.py`). Each majority then contains such a voter.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterator
from contextlib import suppress
from functools import lru_cache
from itertools import combinations
from typing import Final

from raftify.core import ConfState, EntryType, MessageType, decode_conf_change_v2
from raftify.core.raw_node import describe_conf_state
from raftify.errors import ConfChangeRejected
from tests.core.model.disk import Disk, Members, Row
from tests.core.model.driver import Driver
from tests.core.model.nodes import SavedNode
from tests.core.model.safety import CACHE_SIZE, History, Violation, observe
from tests.core.model.scopes import Event, Scope

_MAX_EVENTS: Final = 1000
_TIMEOUT: Final = Event("tick_election")
_PROPOSAL: Final = Event("propose", ("new",))


class Connected:
    """Running nodes with a reliable network. It loses only messages of the type `lost`."""

    def __init__(self, nodes: Collection[SavedNode], history: History) -> None:
        self.nodes = {node.id: node for node in nodes}
        self.history = history
        self.lost: MessageType | None = None

    def leaders(self) -> list[int]:
        return [node.id for node in self.nodes.values() if node.leads]

    def run(self, node_id: int, event: Event, leases: Collection[int] = ()) -> None:
        """Execute `event` and all that follows from it. The nodes in `leases` have a lease."""
        queue = deque([(node_id, event)])
        for _ in range(_MAX_EVENTS):
            node_id, event = queue.popleft()
            before = self.nodes[node_id]
            node, sent = before.after(event)
            self.nodes[node_id] = node
            if node.view != before.view:
                self.history = observe(self.history, node.view)
            if node.pending_work:
                queue.appendleft((node_id, node.pending_work[0]))
            for message in sent:
                to = message.value.to
                if to in self.nodes and message.value.msg_type is not self.lost:
                    queue.append((to, Event("deliver", (message, to in leases))))
            if not queue:
                return
        raise Violation("recovery", "the messages do not end")

    def run_turn(self, candidate: int, *, is_first: bool) -> bool:
        """Let each leader propose, and the timer of `candidate` expire. Is a new entry applied?"""
        ends = {node.id: node.view.disk.last_index() for node in self.nodes.values()}
        for leader in self.leaders():
            targets = self.nodes[leader].snapshot_targets
            events = [Event("report_snapshot", (to, "FAILURE")) for to in targets]
            # The first check of the quorum would precede the first heartbeats.
            events += [_PROPOSAL] if is_first else [_TIMEOUT, _PROPOSAL]
            for event in events:
                if self.nodes[leader].leads:
                    self.run(leader, event)
        leaders = self.leaders()
        leases = [node.id for node in self.nodes.values() if node.leader_id in leaders]
        if candidate not in leases:
            self.run(candidate, _TIMEOUT, leases)
        disks = {leader: self.nodes[leader].view.disk for leader in self.leaders()}
        return any(
            disk.applied > ends[i] and not disk.members.auto_leave for i, disk in disks.items()
        )


class Recovery:
    """Checks the states of one search."""

    def __init__(self, scope: Scope) -> None:
        self._scope = scope
        #: The result for each point of an earlier check. Most checks soon reach a known point.
        self._results: dict[tuple[object, ...], bool] = {}

    def check(self, nodes: tuple[SavedNode, ...], history: History) -> None:
        """Raise Violation if a majority of `nodes` does not recover."""
        first = self._scope.first_members
        pending = tuple(_changes(node.view.disk.rows_after(history.commit)) for node in nodes)
        for ids in _majorities(first, _changes(history.log), pending):
            running = [nodes[node_id - 1] for node_id in ids]
            try:
                recovers = self._recovers(Connected(running, history))
            except Violation as error:
                error.add_note(f"This happens while only the nodes {ids} run, and recover.")
                raise
            if not recovers and self._is_required(running, history):
                members = _configurations(first, _changes(history.log))[-1]
                committed = describe_conf_state(ConfState(*members))
                raise Violation("recovery", f"the nodes {ids} commit nothing, with {committed}")

    def _recovers(self, cluster: Connected) -> bool:
        for node_id in cluster.nodes:
            if work := cluster.nodes[node_id].pending_work:
                cluster.run(node_id, work[0])
        points = []
        recovers = False
        for turn, candidate in enumerate(_turns([*cluster.nodes])):
            point = (*cluster.nodes.values(), cluster.history, turn)
            if point in self._results:
                recovers = self._results[point]
                break
            points.append(point)
            if recovers := cluster.run_turn(candidate, is_first=turn == 0):
                break
        self._results.update(dict.fromkeys(points, recovers))
        return recovers

    def _is_required(self, running: list[SavedNode], history: History) -> bool:
        """Return False in the case of the known limit."""
        first = self._scope.first_members
        *_, old, new = (first, *_configurations(first, _changes(history.log)))
        informed = {node.id for node in running if node.view.disk.members == new}
        return (
            old.has_quorum([node.id for node in running])
            or not informed.isdisjoint(new.voters + new.voters_outgoing)
            or not self._scope.waits_for_majority
        )


def _turns(ids: list[int]) -> Iterator[int]:
    """Yield the nodes in the order in which their timers expire."""
    yield from ids * 2
    # A node with a low term needs several timeouts in a row to reach the term of the others.
    yield from sorted(ids * 4) * 2


def _changes(rows: tuple[Row, ...]) -> tuple[bytes, ...]:
    return tuple([row.data for row in rows if row.entry_type is not EntryType.NORMAL])


@lru_cache(CACHE_SIZE)
def _majorities(
    first: Members, committed: tuple[bytes, ...], pending: tuple[tuple[bytes, ...], ...]
) -> list[tuple[int, ...]]:
    """Return the ids of each majority. `pending` has the uncommitted changes of each node."""
    current = len(_configurations(first, committed)) - 1
    needed = {
        node_id: _configurations(first, committed + changes)[current:]
        for node_id, changes in enumerate(pending, start=1)
    }
    sets = [ids for size in range(len(needed)) for ids in combinations(needed, size + 1)]
    return [ids for ids in sets if all(each.has_quorum(ids) for i in ids for each in needed[i])]


@lru_cache(CACHE_SIZE)
def _configurations(first: Members, changes: tuple[bytes, ...]) -> list[Members]:
    """Return `first`, and the configuration after each valid change."""
    raw = Driver(1, Disk(members=first), Scope(1)).raw
    found = [first]
    for data in changes:
        with suppress(ConfChangeRejected):
            found.append(Members.of(raw.apply_conf_change(decode_conf_change_v2(data))))
    return found
