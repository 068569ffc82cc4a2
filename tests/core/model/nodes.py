"""SavedNode: a state of one node, and the states that follow it.

Reduction: a node's reaction depends only on its state and on the event. So the real core runs once
for each such pair, although the pair occurs in many states of the cluster.
"""

from __future__ import annotations

from typing import NamedTuple

from raftify.core import Message, Role
from raftify.errors import RaftifyError
from tests.core.model.disk import Disk
from tests.core.model.driver import Driver
from tests.core.model.frozen import Freezer, Frozen
from tests.core.model.safety import View, Violation
from tests.core.model.scopes import Event, Scope


class Step(NamedTuple):
    """The result of an event."""

    node: SavedNode
    sent: list[Frozen[Message]]


class SavedNode:
    """A frozen `Driver`, and the values that the search reads from it. Equal ones are identical."""

    def __init__(self, frozen: Frozen[Driver], driver: Driver, table: NodeTable) -> None:
        self.frozen = frozen
        self._table = table
        self._steps: dict[Event, Step] = {}
        raw = driver.raw
        progress = raw.raft.tracker.progress
        self.id = driver.id
        self.view = View(
            driver.id, raw.term, raw.role, raw.committed, driver.visible, driver.answers
        )
        self.leads = raw.role is Role.LEADER
        self.leader_id = raw.leader_id
        self.transfers = raw.lead_transferee is not None
        self.read_rounds = raw.raft.read_only._sequence
        #: The followers to which this leader is sending a snapshot.
        self.snapshot_targets = [to for to, each in progress.items() if each.pending_snapshot]
        #: The events that complete a write or apply entries.
        self.pending_work: list[Event] = []
        if driver.writes:
            self.pending_work.append(Event("process_append_thread"))
        if driver.to_apply:
            self.pending_work.append(Event("process_apply_thread"))
        #: Equal for similar states. It changes only the order of the search.
        matched = [each.matched for each in progress.values()]
        self.outline = hash((self.view, self.transfers, len(driver.writes), *matched))

    def after(self, event: Event) -> Step:
        """Return the result of `event`, or raise Violation if the core fails."""
        step = self._steps.get(event)
        if step is None:
            step = self._table.execute(self, event)
            self._steps[event] = step
        return step


class NodeTable:
    """Creates the `SavedNode`s of one scope."""

    def __init__(self, scope: Scope) -> None:
        self._scope = scope
        self.freezer = Freezer()
        self._nodes: dict[Frozen[Driver], SavedNode] = {}
        #: The driver of the last result. The next event often starts there, and needs no copy.
        self._loaded: dict[SavedNode, Driver] = {}

    def start(self, node_id: int, disk: Disk) -> SavedNode:
        return self._save(Driver(node_id, disk, self._scope))

    def execute(self, node: SavedNode, event: Event) -> Step:
        driver = self._loaded.pop(node, None) or Driver.load(node.frozen, self._scope)
        try:
            sent = driver.run(event)
        except (RaftifyError, AssertionError) as error:
            raise Violation("no fatal error", f"node {node.id} raised {error!r}") from error
        return Step(self._save(driver), [self.freezer.freeze(message) for message in sent])

    def _save(self, driver: Driver) -> SavedNode:
        frozen = driver.save(self.freezer)
        if frozen not in self._nodes:
            self._nodes[frozen] = SavedNode(frozen, driver, self)
        node = self._nodes[frozen]
        self._loaded = {node: driver}
        return node
