"""Observes a simulation: the interface of its observers, and the trace of its events.

`ObserverDispatch` reports the events of the nodes to each `Observer` and to the `Trace`. Invariants
and statistics are observers. An observer must only read: if it changed a node, or used the random
numbers of the simulation, it would change the run that it observes.

A trace has a digest, a text and a sequence diagram. In its events, all times are virtual, in
seconds. `node`, `source` and `target` are names of machines. `content` is a fingerprint of the
bytes that belong to the event, so that two traces can be compared.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from hashlib import blake2b, sha256
from html import escape
from typing import Any, Final, NamedTuple, Protocol, TypeAlias

from raftify.core.raft_core import RaftCore
from raftify.core.types import Entry, HardState, Message, MessageType, Role, Snapshot
from raftify.settings.peers import Membership
from raftify.testing.simulation.loop import SimulatedLoop
from raftify.transport.incoming.admission import MESSAGES
from raftify.wire import raft_service_pb2 as pb

#: `describe_result` shows only so many bytes of a value, followed by a hash of the whole value.
_MAX_BYTES: Final = 24
_MAX_ITEMS: Final = 4
_TYPE_NAMES: Final[dict[int, str]] = {kind: kind.name for kind in MessageType}
#: Events are hashed only when there are so many, because most runs never need their digest.
_MAX_UNHASHED_EVENTS: Final = 50_000
#: `sequence_diagram` draws only the last events: browsers are slow with larger pages.
_MAX_DRAWN_EVENTS = 4000
_LANE = 190
_ROW = 17
_LEFT = 110
_TOP = 40
_STYLE = """
text { font: 11px monospace; fill: #222 } .time { fill: #888 } .lane { stroke: #ddd }
.sent { stroke: #3465a4; fill: none } .lost { stroke: #cc0000; stroke-dasharray: 4 3; fill: none }
.dead { stroke: #cc0000; stroke-width: 2 } .what { fill: #3465a4 } .fault { fill: #cc0000 }
.failed { fill: #cc0000; font-weight: bold } .disk { fill: #888 } .call { fill: #6a1b9a }
.leader { fill: #2e7d32; font-weight: bold }
"""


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


# -- the trace -------------------------------------------------------------------------------


class Started(NamedTuple):
    """A process was started on a machine. `start_count` counts its processes: 1, 2, ..."""

    time: float
    node: str
    node_id: int
    start_count: int


class Ended(NamedTuple):
    """A process ended. `how` is "crash", "stop", or the name of the error that ended it."""

    time: float
    node: str
    how: str


class RoleChanged(NamedTuple):
    """The role or the term of a node changed. `role` is the lower-case name of a `Role`."""

    time: float
    node: str
    role: str
    term: int


class Committed(NamedTuple):
    """The commit index of a node changed to `last`."""

    time: float
    node: str
    last: int


class Applied(NamedTuple):
    """A state machine applied the entries from `first` to `last`.

    `content` covers the entries and the results of `apply`.
    """

    time: float
    node: str
    first: int
    last: int
    content: str


class Restored(NamedTuple):
    """A state machine restored the snapshot at index `last`."""

    time: float
    node: str
    last: int
    content: str


class Persisted(NamedTuple):
    """A disk persisted data. `what` describes it."""

    time: float
    node: str
    what: str
    content: str


class Sent(NamedTuple):
    """A packet was sent. `number` identifies it in this run, `what` describes it."""

    time: float
    source: str
    target: str
    number: int
    what: str
    content: str


class Delivered(NamedTuple):
    """A packet arrived."""

    time: float
    source: str
    target: str
    number: int


class Called(NamedTuple):
    """The scenario called a method of a node's `Raft`. `number` identifies the call in this run."""

    time: float
    node: str
    number: int
    what: str


class Answered(NamedTuple):
    """A call of the scenario returned or raised. `what` describes the result or names the error."""

    time: float
    node: str
    number: int
    what: str
    content: str


class Dropped(NamedTuple):
    """A packet was lost. `why` is the reason."""

    time: float
    source: str
    target: str
    number: int
    why: str


class Disturbed(NamedTuple):
    """A message of Raft had a fault before it entered its stream.

    `fault` is "loss", "duplicate" or "reorder". `what` describes the message.
    """

    time: float
    source: str
    target: str
    what: str
    fault: str


class InjectedFault(NamedTuple):
    """A fault was injected into a node or the network, or ended. `what` describes it."""

    time: float
    what: str


class Failed(NamedTuple):
    """The simulation failed. `what` is the violated invariant or the error of the scenario."""

    time: float
    what: str


#: An event at one node.
NodeEvent: TypeAlias = (
    Started | Ended | RoleChanged | Committed | Applied | Restored | Persisted | Called | Answered
)
#: Any event of a trace.
Event: TypeAlias = NodeEvent | Sent | Delivered | Dropped | Disturbed | InjectedFault | Failed


def fingerprint(*parts: bytes) -> str:
    """Return a short hash of `parts`, which also depends on where each part ends."""
    digest = blake2b(digest_size=8)
    for part in parts:
        digest.update(len(part).to_bytes(8, "big"))
        digest.update(part)
    return digest.hexdigest()


class Trace:
    """The events of one run.

    Pass one to `simulate` to record a run:

        trace = Trace(keep=2000)
        simulate(scenario, machine=Counter, seed=7, trace=trace)
        Path("seed-7.txt").write_text(trace.text())

    Attributes:
        title: names the seed. `simulate` sets it.
        count: number of all events, including those that are no longer stored.
    """

    def __init__(self, keep: int | None = None) -> None:
        """Create an empty trace that stores the last `keep` events, or all events if None."""
        self._events = deque[Event](maxlen=keep)
        self._hash = sha256()
        self._unhashed: list[Event] = []
        self.title = ""
        self.count = 0

    def add(self, event: Event) -> None:
        """Append `event`."""
        self.count += 1
        self._unhashed.append(event)
        if len(self._unhashed) >= _MAX_UNHASHED_EVENTS:
            self.digest()
        self._events.append(event)

    def __iter__(self) -> Iterator[Event]:
        return iter(self.events())

    def events(self) -> list[Event]:
        """Return the stored events."""
        return list(self._events)

    def digest(self) -> str:
        """Return a hash of all events since the start, including those that are no longer stored.

        If it is equal for two runs, their nodes sent, persisted, applied and returned the same
        bytes at the same times.
        """
        # The repr of a plain tuple is four times as fast as that of a NamedTuple.
        self._hash.update("".join(map(tuple.__repr__, self._unhashed)).encode())
        self._unhashed.clear()
        return self._hash.hexdigest()

    def text(self) -> str:
        """Return the stored events, one line each."""
        return "".join(f"{text_of(event)}\n" for event in self)


def text_of(event: Event) -> str:
    """Return an event as one line."""
    content = getattr(event, "content", "")
    text = f"{event.time:12.6f}  {_format(event)}"
    return f"{text} [{content}]" if content else text


def _format(event: Event) -> str:
    match event:
        case Sent(_, source, target, number, what, _):
            return f"{source} -> {target}  #{number} {what}"
        case Delivered(_, source, target, number):
            return f"{source} -> {target}  #{number} arrives"
        case Dropped(_, source, target, number, why):
            return f"{source} -> {target}  #{number} lost: {why}"
        case Disturbed(_, source, target, what, fault):
            return f"{source} -> {target}  {fault} of {what}"
        case InjectedFault(_, what):
            return f"FAULT    {what}"
        case Failed(_, what):
            return f"FAILED   {what}"
        case _:
            return f"{event.node:<8} {what_of(event)}"


def what_of(event: NodeEvent) -> str:
    """Return the description of an event at one node, without its time and node."""
    match event:
        case Started(_, _, node_id, start_count):
            return f"starts as node {node_id}, process {start_count}"
        case Ended(_, _, how):
            return f"ends: {how}"
        case RoleChanged(_, _, role, term):
            return f"is {role} in term {term}"
        case Committed(_, _, last):
            return f"commit is {last}"
        case Applied(_, _, first, last, _):
            return f"applies {first} to {last}"
        case Restored(_, _, last, _):
            return f"restores the snapshot of {last}"
        case Persisted(_, _, what, _):
            return f"disk: {what}"
        case Called(_, _, number, what):
            return f"call {number}: {what}"
        case Answered(_, _, number, what, _):
            return f"answer {number}: {what}"


def describe_result(value: Any) -> str:
    """Return a short text for `value` that is the same in every run of a seed."""
    match value:
        case bytes() if len(value) > _MAX_BYTES:
            return f"{value[:_MAX_BYTES]!r}... ({len(value)} bytes, {fingerprint(value)})"
        case None | bool() | int() | float() | str() | bytes():
            return repr(value)
        case list() | tuple():
            more = [f"{len(value)} in all"] if len(value) > _MAX_ITEMS else []
            return f"[{', '.join([describe_result(item) for item in value[:_MAX_ITEMS]] + more)}]"
        case _:
            # The repr could contain a memory address, or a set in the order of its hash values.
            return type(value).__name__


def describe_call(name: str, args: tuple[Any, ...], named: dict[str, Any]) -> str:
    """Return the text of a method call, such as `propose(b'x', timeout=2)`."""
    given = [describe_result(arg) for arg in args]
    given += [f"{key}={describe_result(value)}" for key, value in named.items()]
    return f"{name}({', '.join(given)})"


def describe_request(method: str, request: object) -> str:
    """Return the text of one message that a caller writes to a stream of gRPC."""
    if isinstance(request, pb.ProposeBatch):
        return f"{method} {describe_result([item.data for item in request.items])}"
    if method != MESSAGES or not isinstance(request, bytes):
        return method
    batch = pb.MessageBatch.FromString(request)
    if batch.piece:
        return "a piece of a batch"
    return ", ".join(map(describe_message, batch.messages)) or "no message"


def describe_message(message: Message | pb.RawMessage) -> str:
    """Return the text of a message of Raft, such as `APPEND t3 7/2 +1 c6`.

    It contains the type, the term, index and log term, the number of entries, and the commit index.
    A run counts as one entry.
    """
    text = f"{_TYPE_NAMES[message.msg_type]} t{message.term}"
    if message.index or message.log_term:
        text += f" {message.index}/{message.log_term}"
    if message.entries:
        text += f" +{len(message.entries)}"
    if message.commit:
        text += f" c{message.commit}"
    if message.reject:
        text += " reject"
    return text


def content_of(value: Any) -> bytes:
    """Return bytes that represent `value` in a fingerprint."""
    if isinstance(value, bytes):
        return value
    if isinstance(value, list | tuple):
        return fingerprint(*(content_of(item) for item in value)).encode()
    return describe_result(value).encode()


# -- the sequence diagram --------------------------------------------------------------------


def sequence_diagram(events: Iterable[Event], title: str = "") -> str:
    """Return an HTML page with a message sequence diagram: a lane per node, an arrow per packet.

    Each event has one row; the height does not show the time between events. Of longer traces, only
    the last 4,000 events are drawn. `title` defaults to the title of the trace.
    """
    title = title or (events.title if isinstance(events, Trace) else "") or "simulation"
    shown = list(events)[-_MAX_DRAWN_EVENTS:]
    lanes = {name: _LEFT + _LANE * at + _LANE // 2 for at, name in enumerate(_names(shown))}
    height, width = _TOP + _ROW * (len(shown) + 2), _LEFT + _LANE * max(len(lanes), 2)
    parts = [
        f'<line class="lane" x1="{x}" y1="{_TOP}" x2="{x}" y2="{height}"/>'
        f'<text x="{x}" y="{_TOP - 12}" text-anchor="middle">{escape(name)}</text>'
        for name, x in lanes.items()
    ]
    sent_at: dict[int, int] = {}
    for row, event in enumerate(shown):
        y = _TOP + _ROW * (row + 1)
        parts.append(f'<text class="time" x="4" y="{y + 4}">{event.time:.6f}</text>')
        parts.append(_draw(event, y, lanes, sent_at))
    body = "\n".join(parts)
    return (
        f'<!DOCTYPE html>\n<html lang="en"><head><meta charset="utf-8"><title>{escape(title)}'
        f"</title><style>{_STYLE}</style></head><body><h3>{escape(title)}</h3>\n"
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}">\n'
        f"{body}\n</svg></body></html>\n"
    )


def _names(events: list[Event]) -> list[str]:
    """Return the names of all machines, nodes before clients, in the order of their numbers."""
    names: set[str] = set()
    for event in events:
        match event:
            case Sent() | Delivered() | Dropped() | Disturbed():
                names |= {event.source, event.target}
            case InjectedFault() | Failed():
                pass
            case _:
                names.add(event.node)
    return sorted(names, key=lambda name: (not name.startswith("n"), len(name), name))


def _draw(event: Event, y: int, lanes: dict[str, int], sent_at: dict[int, int]) -> str:
    """Return the SVG elements of one event. `sent_at` maps packet numbers to their y positions."""
    match event:
        case Sent(_, source, _, number, what, _):
            sent_at[number] = y
            return _mark(lanes[source], y, f"#{number} {what}", "what", tooltip=text_of(event))
        case Delivered(_, source, target, number):
            return _arrow(lanes[source], sent_at.get(number, y), lanes[target], y, "sent", event)
        case Dropped(_, source, target, number, _):
            middle = (lanes[source] + lanes[target]) // 2
            return _arrow(lanes[source], sent_at.get(number, y), middle, y, "lost", event)
        case Disturbed(_, source, _, what, fault):
            return _mark(lanes[source], y, f"{fault} of {what}", "fault", tooltip=text_of(event))
        case Ended(_, node, how):
            x = lanes[node]
            cross = f"M{x - 6},{y - 6} L{x + 6},{y + 6} M{x + 6},{y - 6} L{x - 6},{y + 6}"
            return f'<path class="dead" d="{cross}"/>' + _mark(x + 6, y, how, "fault")
        case InjectedFault(_, what):
            return f'<text class="fault" x="{_LEFT}" y="{y + 4}">{escape(what)}</text>'
        case Failed(_, what):
            return f'<text class="failed" x="{_LEFT}" y="{y + 4}">FAILED: {escape(what)}</text>'
        case _:
            style = _style_of(event)
            return _mark(lanes[event.node], y, what_of(event), style, tooltip=text_of(event))


def _style_of(event: NodeEvent) -> str:
    match event:
        case RoleChanged(_, _, "leader", _):
            return "leader"
        case Persisted():
            return "disk"
        case Called() | Answered():
            return "call"
        case _:
            return ""


def _mark(x: int, y: int, text: str, style: str = "", *, tooltip: str = "") -> str:
    short = text if len(text) <= 26 else text[:25] + "~"
    title = f"<title>{escape(tooltip or text)}</title>"
    return (
        f'<circle cx="{x}" cy="{y}" r="2.5"/>'
        f'<text class="{style}" x="{x + 6}" y="{y + 4}">{escape(short)}{title}</text>'
    )


def _arrow(x1: int, y1: int, x2: int, y2: int, style: str, event: Event) -> str:
    back = 7 if x2 < x1 else -7
    title = f"<title>{escape(text_of(event))}</title>"
    head = f"M{x2 + back},{y2 - 4} L{x2},{y2} L{x2 + back},{y2 + 4}"
    return (
        f'<g><path class="{style}" d="M{x1},{y1} L{x2},{y2}"/>'
        f'<path class="{style}" d="{head}"/>{title}</g>'
    )
