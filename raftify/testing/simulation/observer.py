"""Observers of a simulation: the interface, the data that they can read, and their dispatcher.

Invariants, traces and statistics are observers. An observer must only read: if it changed a node,
or used the random numbers of the simulation, it would change the run that it observes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Protocol

from raftify.core.raft_core import RaftCore
from raftify.core.types import Entry, HardState, Message, Role, Snapshot
from raftify.peers import Membership
from raftify.testing.simulation.loop import SimulatedLoop
from raftify.testing.simulation.trace import (
    Answered,
    Applied,
    Called,
    Committed,
    Ended,
    InjectedFault,
    Restored,
    RoleChanged,
    Started,
    Trace,
    fingerprint,
)


class InvariantFailure(AssertionError):
    """An invariant does not hold. If an observer raises it, the simulation ends with this error.

    Args:
        name: name of the invariant, usually the name of its class.
        cites: the section of the paper or thesis that guarantees it.
        what: the observation that violates it, with nodes, terms and indexes.
    """

    def __init__(self, name: str, cites: str, what: str) -> None:
        super().__init__(f"{name} ({cites}): {what}")
        self.name = name
        self.cites = cites
        self.what = what


class Observer:
    """Base class of observers. Override the methods for the events that you need.

    The simulation calls them synchronously. Raise `InvariantFailure` to end it:

        class TermNeverDecreases(Observer):
            def __init__(self) -> None:
                self.terms: dict[int, int] = {}

            def on_step(self, node: NodeView) -> None:
                if node.raft is None:
                    return
                last = self.terms.get(node.id, 0)
                if node.raft.term < last:
                    what = f"node {node.id} went from term {last} to {node.raft.term}"
                    raise InvariantFailure("TermNeverDecreases", "Raft paper 5.1", what)
                self.terms[node.id] = node.raft.term

        simulate(scenario, machine=Counter, observers=[TermNeverDecreases()])
    """

    def on_start(self, node: NodeView) -> None:
        """A process of `node` was started. Its Raft core exists."""

    def on_end(self, node: NodeView, how: str) -> None:
        """The process ended. `how` is "crash", "stop", or the name of the error that ended it."""

    def on_step(self, node: NodeView) -> None:
        """The state of the core, the log or the applier of `node` may have changed.

        Called after each message that the core processes, and at the end of each iteration of the
        node's main loop.
        """

    def on_receive(self, node: NodeView, message: Message) -> None:
        """The core of `node` is about to process `message`. `on_step` follows.

        A call of the core's `read_index` is reported as a READ_INDEX message from node 0.
        """

    def on_send(self, node: NodeView, message: Message) -> None:
        """`node` sends `message`. The network may still lose, delay or corrupt it."""

    def on_apply(self, node: NodeView, entries: Sequence[Entry], results: Sequence[bytes]) -> None:
        """The state machine of `node` applied `entries` and returned `results`.

        There are no results for entries that it had stored before its start (`applied_index`).
        """

    def on_restore(self, node: NodeView, index: int) -> None:
        """The state machine of `node` restored the snapshot at `index`."""


class NodeView(Protocol):
    """The data of one node that observers can read."""

    @property
    def id(self) -> int:
        """Return the node's Raft id."""
        ...

    @property
    def name(self) -> str:
        """Return the name of the machine, as traces show it. It stays the same under a new id."""
        ...

    @property
    def start_count(self) -> int:
        """Return how many processes were started on this node's disk, including the current one."""
        ...

    @property
    def running(self) -> bool:
        """Return True if a process runs on the node, frozen or not."""
        ...

    @property
    def raft(self) -> RaftCore | None:
        """Return the Raft core of the running process; None if the node is down."""
        ...

    @property
    def applied(self) -> int:
        """Return the index of the last entry that the state machine applied."""
        ...

    @property
    def disk(self) -> DurableView:
        """Return the durable part of the node's log."""
        ...


class DurableView(Protocol):
    """The log as it would be found after a power failure at this moment. Cheap; never raises."""

    @property
    def hard_state(self) -> HardState:
        """Return term, vote and commit index. It is the same object until something is written."""
        ...

    @property
    def first_index(self) -> int:
        """Return the index of the first entry, or of the next entry if the log is empty."""
        ...

    @property
    def last_index(self) -> int:
        """Return the index of the last entry, or `first_index - 1` if the log is empty."""
        ...

    @property
    def snapshot_index(self) -> int:
        """Return the index of the latest snapshot; 0 if there is none."""
        ...

    @property
    def membership(self) -> Membership:
        """Return the membership that a node would load when it starts on this disk."""
        ...

    def term(self, index: int) -> int | None:
        """Return the term of the entry at `index`; None if there is no such entry."""
        ...


class ObserverDispatch:
    """Reports the events of nodes to a trace and to observers.

    An AssertionError of an observer ends the simulation. It is not raised in the node's code, where
    it would look like an error of the node.

    Attributes:
        loop: the event loop of the simulation.
        trace: records all events.
        observers: are called for all events of nodes.
        leftover_tasks: descriptions of tasks that were still running when their node had stopped.
    """

    def __init__(
        self, loop: SimulatedLoop, trace: Trace | None, observers: Iterable[Observer]
    ) -> None:
        self.loop = loop
        self.trace = Trace(keep=0) if trace is None else trace
        self.observers = list(observers)
        self.leftover_tasks: list[str] = []
        self._calls = 0
        # Role, term and commit index that the trace has already recorded, by machine name.
        self._recorded: dict[str, tuple[Role, int, int]] = {}

    @property
    def now(self) -> float:
        """Return the virtual time in seconds since the start of the simulation."""
        return self.loop.now

    def note(self, fault: str) -> None:
        """Record a fault in the trace."""
        self.trace.add(InjectedFault(self.loop.now, fault))

    def record_call(self, node: NodeView, what: str) -> Callable[[str, bytes], None]:
        """Record a call of the scenario. Return the function that records its result.

        The function takes a description and the content of the result.
        """
        self._calls += 1
        number = self._calls
        self.trace.add(Called(self.now, node.name, number, what))

        def record_result(what: str, content: bytes) -> None:
            self.trace.add(Answered(self.now, node.name, number, what, fingerprint(content)))

        return record_result

    def notify_start(self, node: NodeView) -> None:
        self.trace.add(Started(self.now, node.name, node.id, node.start_count))
        self._recorded.pop(node.name, None)
        self._notify(lambda observer: observer.on_start(node))

    def notify_end(self, node: NodeView, how: str) -> None:
        self.trace.add(Ended(self.now, node.name, how))
        self._notify(lambda observer: observer.on_end(node, how))

    def notify_send(self, node: NodeView, message: Message) -> None:
        self._notify(lambda observer: observer.on_send(node, message))

    def notify_receive(self, node: NodeView, message: Message) -> None:
        self._notify(lambda observer: observer.on_receive(node, message))

    def notify_step(self, node: NodeView) -> None:
        core = node.raft
        if core is None:
            return
        role, term, committed = self._recorded.get(node.name, (None, 0, 0))
        if core.role is not role or core.term != term or core.raft_log.committed != committed:
            self._recorded[node.name] = (core.role, core.term, core.raft_log.committed)
            if core.role is not role or core.term != term:
                name = core.role.name.lower()
                self.trace.add(RoleChanged(self.now, node.name, name, core.term))
            if core.raft_log.committed != committed:
                self.trace.add(Committed(self.now, node.name, core.raft_log.committed))
        self._notify(lambda observer: observer.on_step(node))

    def notify_apply(
        self, node: NodeView, entries: Sequence[Entry], results: Sequence[bytes]
    ) -> None:
        content = fingerprint(*(entry.data for entry in entries), *results)
        first, last = entries[0].index, entries[-1].index
        self.trace.add(Applied(self.now, node.name, first, last, content))
        self._notify(lambda observer: observer.on_apply(node, entries, results))

    def notify_restore(self, node: NodeView, snapshot: Snapshot) -> None:
        index = snapshot.metadata.index
        # `data` is the descriptor of the snapshot file, with its size and checksum.
        self.trace.add(Restored(self.now, node.name, index, fingerprint(snapshot.data)))
        self._notify(lambda observer: observer.on_restore(node, index))

    def _notify(self, call: Callable[[Observer], None]) -> None:
        for observer in self.observers:
            try:
                call(observer)
            except AssertionError as error:
                self.loop.fail(error)
