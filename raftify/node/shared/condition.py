"""The condition of the state machine: whether it is usable, and how its calls went.

`StateCondition` knows whether the state can be read, saved and changed:

- During a *pause*, this process cannot apply the next entry, or cannot load the next snapshot. The
  node stores the log and votes, but gives up a leadership. A restore ends the pause.
- The node *stops before* an entry for which `apply` has failed, until the log rejects that entry.
  `Approvals` has these failures.
- The `Phase` says what the state contains. It is independent of these two, because a node can pause
  in the middle of an undo.

| Phase | Without a pause | With a pause |
|---|---|---|
| INTACT | the usual case | the next entry or snapshot needs other code |
| CHANGING | `apply`, `migrate` or `restore` runs | a `restore` runs, and ends the pause |
| DIRTY | the undo restores a snapshot | that restore has failed, or has no usable snapshot |
| REPLAYING | the undo applies the log again | an entry of the replay needs other code |

Each method of the program runs in a `StateMachineCall`, which reports its duration to
`CallRecords`.
"""

from __future__ import annotations

import asyncio
import inspect
import sys
from collections.abc import Callable, Iterator, Mapping
from contextvars import ContextVar
from dataclasses import dataclass
from enum import Enum, auto
from itertools import takewhile
from threading import get_ident
from traceback import walk_stack
from types import FrameType
from typing import Final, NamedTuple, ParamSpec, Self, TypeVar

from raftify.concurrency.process import walk_coroutine
from raftify.errors import InvariantViolation, NodeStopped
from raftify.errors.tracebacks import place_of
from raftify.node.shared.approvals import Approvals
from raftify.state_machine.time_source import CURRENT_SOURCE, NO_SOURCE

P = ParamSpec("P")
T = TypeVar("T")

#: Begins the advice of a pause that `StateCopies` may end.
UNLESS_COPIED: Final = "Unless it copies the state of the leader within a minute"
#: A call counts as slow after these seconds.
SLOW_SECONDS: Final = 1.0
#: Seconds after which a call of the state machine is stuck, whatever the other members do.
STUCK_SECONDS: Final = 10.0
#: The call in which the current code runs.
CURRENT_CALL: Final[ContextVar[StateMachineCall | None]] = ContextVar("call", default=None)


class Phase(Enum):
    """What the state of the state machine contains. Only an intact state can be read or saved."""

    #: The entries up to `NodeState.applied`.
    INTACT = auto()
    #: `apply`, `migrate` or `restore` runs, or was interrupted by the stop of the node.
    CHANGING = auto()
    #: A half-applied or a rejected entry, or a change by a read. The undo must restore a snapshot.
    DIRTY = auto()
    #: The undo has restored a snapshot, and applies the log up to `NodeState.applied` again.
    REPLAYING = auto()


_TRANSITIONS: Final = {
    # A change begins. The log rejects an entry that the state has. A read changes the state.
    Phase.INTACT: {Phase.CHANGING, Phase.DIRTY},
    # The change returns. It raises.
    Phase.CHANGING: {Phase.INTACT, Phase.DIRTY},
    # The undo has restored a snapshot. A newer snapshot has replaced the state.
    Phase.DIRTY: {Phase.REPLAYING, Phase.INTACT},
    # The replay has ended, or a newer snapshot has arrived. An entry fails, or was compacted.
    Phase.REPLAYING: {Phase.INTACT, Phase.DIRTY},
}


class StateCondition:
    """The condition of one node's state. It does no I/O, and any thread can read it."""

    def __init__(self) -> None:
        # Only the methods of this class change these. The applier and the runner call them. A read
        # that has changed the state enters DIRTY, and `RecentCalls` voids the results at a start.
        self.phase = Phase.INTACT
        self.pause: Pause | None = None
        #: No caller may get a remembered result of an entry up to this index. This process has not
        #: applied the entry, or has applied it to a state that was replaced since.
        self.last_void_result = 0

        self.approvals = Approvals()

        # `FailedEntries` owns these.
        #: Like `pause`, for a failed entry that counts, or has had no quick decision.
        self.undecided: Pause | None = None
        #: The time of the event loop at the last failure.
        self.failure_time = 0.0
        #: The committed rejections by the index of their entry, in the order of the log.
        self.rejected: dict[int, RejectedEntry] = {}

        #: The state may lack data that the latest snapshot and the log still have, so it must not
        #: be saved. `DigestCheck` sets it if an undo has given another digest.
        self.has_lost_data = False

        self._undo_ended = asyncio.Event()
        self._is_closed = False

    @property
    def hindrance(self) -> Pause | None:
        """Why this node applies no entries, or None."""
        return self.pause or (self.undecided if self.approvals.failures else None)

    @property
    def is_undoing(self) -> bool:
        return self.phase is Phase.DIRTY or self.phase is Phase.REPLAYING

    def enter(self, phase: Phase) -> None:
        """Change the phase. Raise InvariantViolation for a change that `_TRANSITIONS` lacks."""
        if phase is not self.phase and phase not in _TRANSITIONS[self.phase]:
            raise InvariantViolation(f"the state cannot go from {self.phase} to {phase}")
        self.phase = phase
        if phase is Phase.INTACT:
            self._undo_ended.set()

    def begin_change(self) -> None:
        """Record that a method changes the state. An undo keeps its phase."""
        if self.phase is Phase.INTACT:
            self.phase = Phase.CHANGING

    def end_change(self) -> None:
        if self.phase is Phase.CHANGING:
            self.enter(Phase.INTACT)

    def check_intact(self) -> None:
        """Raise NodeStopped if a change was interrupted. Call it while no change runs."""
        if self.phase is Phase.CHANGING:
            raise NodeStopped("the state machine was stopped in the middle of an entry")

    def begin_pause(self, problem: str, advice: str, cause: BaseException | None = None) -> None:
        self.pause = Pause(problem, advice, cause)

    def end_pause(self) -> None:
        self.pause = None

    def void_results(self, index: int) -> None:
        """Let no caller get a remembered result of an entry up to `index`."""
        self.last_void_result = max(self.last_void_result, index)

    def on_state_loaded(self, index: int) -> None:
        """Record that a new state has the entries up to `index`, and none of their results."""
        self.last_void_result = index

    # -- failed entries ---------------------------------------------------------------------

    def rejected_after(self, index: int) -> Iterator[RejectedEntry]:
        """Yield the entries whose rejection comes after `index`, the newest first."""
        newest_first = reversed(self.rejected.values())
        return takewhile(lambda each: each.rejection_index > index, newest_first)

    def open_rejections(self, index: int) -> list[int]:
        """Return the rejected entries up to `index` whose rejection comes after `index`."""
        later = self.rejected_after(index) if self.rejected else ()
        return [each.entry_index for each in later if each.entry_index <= index]

    def skipped_result(self, index: int) -> bytes | None:
        """Return the result of the proposal at `index` if a rejection skips it."""
        if rejected := self.rejected.get(index):
            return rejected.result
        results = (each.later.get(index) for each in self.rejected_after(index))
        return next(filter(None, results), None)

    def remove_skipped(self, first: int, payloads: list[bytes | None]) -> dict[int, bytes]:
        """Replace each skipped proposal by None. Return the results of these, by their index.

        Args:
            payloads: the data of the entries from the index `first` on.
        """
        results: dict[int, bytes] = {}
        if self.rejected and any(self.rejected_after(first)):
            for index, payload in enumerate(payloads, first):
                # A `SessionEntry` stays, because the stored sessions must see it.
                if type(payload) is bytes and (result := self.skipped_result(index)):
                    payloads[index - first] = None
                    results[index] = result
        return results

    def last_whole(self, index: int) -> int:
        """Return the highest index up to `index` that has no open rejections."""
        while self.rejected and (entries := self.open_rejections(index)):
            index = min(entries) - 1
        return index

    def is_settled(self, applied: int) -> bool:
        """Return True if no entry waits for a decision, and each rejection is applied."""
        is_rejecting = self.rejected and any(self.rejected_after(applied))
        return not (self.approvals.failures or is_rejecting)

    async def wait_for_undo(self) -> None:
        """Wait until no undo runs. Raise NodeStopped if the node stops before."""
        while self.is_undoing:
            if self._is_closed:
                raise NodeStopped("the node has stopped while it undid a failed entry")
            self._undo_ended.clear()
            await self._undo_ended.wait()

    def close(self) -> None:
        """Release the reads that wait for an undo, because the node stops."""
        self._is_closed = True
        self._undo_ended.set()


@dataclass(frozen=True, slots=True)
class Pause:
    """Why a node applies no entries. Its text follows the node's name, and is only for people."""

    #: It begins with a verb.
    problem: str
    #: A sentence with the next step.
    advice: str
    #: The exception of `decode`. Its text can quote the entry, so only the log shows it.
    cause: BaseException | None = None

    def __str__(self) -> str:
        return (
            f"{self.problem}, and applies no further entry. It still stores the log and votes. "
            f"{self.advice}"
        )


class RejectedEntry(NamedTuple):
    """The index of a rejected entry, the index of its `RejectFailed`, and its result."""

    entry_index: int
    rejection_index: int
    result: bytes
    #: The results of the later entries that the same rejection skips, by their index.
    later: Mapping[int, bytes]


class StateMachineCall:
    """Marks the code that runs in a call of a state machine, also in the tasks that it creates.

    Such code must not wait for the node, which waits for the state machine. Threads that a state
    machine starts itself are not recognized. The call reports its duration to `records`.
    """

    def __init__(
        self, state_machine: object, records: CallRecords, name: str = "", start: float = 0.0
    ) -> None:
        self.state_machine = state_machine
        self._records = records
        self.name = name
        #: The time of the event loop at the start of the call.
        self.start = start
        #: True during the call, also while its coroutine waits. False while the runner yields to
        #: the event loop between two entries.
        self.is_active = False
        #: For the log line about a stuck call: the running query, the task that makes the call, and
        #: the id of the thread that runs it. The id is 0 for a coroutine.
        self.query: bytes | None = None
        self.task: asyncio.Task[object] | None = None
        self.thread_id = 0
        #: Gives `now` to a read.
        self.source = NO_SOURCE

    def __enter__(self) -> Self:
        self._token = CURRENT_CALL.set(self)
        self._source_token = CURRENT_SOURCE.set(self.source)
        self.resume()
        return self

    def __exit__(self, *error: object) -> None:
        self.is_active = False
        self._records.record_end(self.name, self._active_since)
        CURRENT_SOURCE.reset(self._source_token)
        CURRENT_CALL.reset(self._token)

    def resume(self) -> None:
        """Set `is_active`. The time before does not count, because other code has used it."""
        self.is_active = True
        self._active_since = self._records.clock()

    def run(self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Call `function` in this call, on the current thread."""
        self.thread_id = get_ident()
        with self:
            return function(*args, **kwargs)

    def stack(self) -> list[FrameType]:
        """Return the frames of the call's thread or coroutine, the innermost first."""
        if self.thread_id:
            frame = sys._current_frames().get(self.thread_id)
            return [each for each, _ in walk_stack(frame)] if frame else []
        return [each for each, _ in walk_coroutine(self.task and self.task.get_coro())][::-1]


class CallRecords:
    """The durations and the faults of the program's methods, by the name of the method.

    A failed `query` reaches only its caller, and a slow `digest` looks like a slow cluster. An
    operator needs the name of the method. So each call reports its duration and its exception to
    this object, and `HealthMonitor` turns the faults into warnings.

    Example: `digest` takes 2 s. At its next check, the monitor takes the fault "`digest` has taken
    2.0 s". It logs the text, and `status` shows it until the method has had no fault for a minute.

    Invariants:

    - Any thread can record. Only the event loop takes the faults.
    - A text has the class and the place of an exception, but not its message. The message can quote
      the state or a request, and each client can read the status.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        #: Returns the time in seconds, on any thread.
        self.clock = clock
        #: The duration of the last call.
        self.seconds: dict[str, float] = {}
        self._faults: dict[str, str] = {}

    def record_end(self, name: str, start: float) -> None:
        """Record that a call has ended. `start` is the value of `clock` at its start."""
        seconds = self.seconds[name] = self.clock() - start
        if seconds > SLOW_SECONDS:
            self.record_fault(name, f"has taken {seconds:.1f} s, and other work has waited for it")

    def record_failure(self, name: str, error: BaseException) -> None:
        # Each query can fail, and the search for the place takes long.
        if name not in self._faults:
            place = place_of(error)
            self.record_fault(name, f"has raised {type(error).__name__}{place and f' at {place}'}")

    def record_fault(self, name: str, text: str) -> None:
        """Record a fault. `text` follows the name of the method in a sentence."""
        self._faults[name] = f"`{name}` of the program {text}"

    def take_faults(self) -> Iterator[tuple[str, str]]:
        """Remove and yield the name and the text of each fault since the last call."""
        for name in list(self._faults):
            yield name, self._faults.pop(name)


def raise_if_cancelled(error: BaseException) -> None:
    """Raise `error` if it is the cancellation of the current task.

    Any other CancelledError is a failure of the method: it has awaited a task that was cancelled.
    """
    task = asyncio.current_task()
    if isinstance(error, asyncio.CancelledError) and task is not None and task.cancelling():
        raise error


def refuse_generator(result: object) -> None:
    """Raise TypeError if a method has returned a generator, because its body has not run."""
    if inspect.isgenerator(result) or inspect.isasyncgen(result):
        raise TypeError("it returned a generator, so its body has not run. Remove its `yield`")
