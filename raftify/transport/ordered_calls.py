"""OrderedCalls: repeats the proposals of one node or client until their deadline, in their order.

The proposals that begin in one iteration of the event loop, with equal options, form one *call*.
Each proposal gets the next number of its caller. With these numbers, the leader appends a proposal
only once, and only after the earlier ones (`node/loop/recent_calls.py`). So a call can be sent
again after an unknown outcome, and no call has to wait for the response to an earlier one.

A call gets its numbers when `CallWindow` has room for it, usually at the end of its iteration. It
is then sent as a `Run`, which is its first *attempt*. After a failed attempt, the call is *unsent*
again, and new calls stay behind it. One task then finds the leader, and sends all unsent calls
together. So a failure costs one search, and the calls stay in batches. The task of a proposal only
waits for a future, whose value is its result or its error.

Example: the calls 7, 8 and 9 are in flight. The leader refuses 7, because it transfers its role.
The transfer fails, and 8 and 9 arrive. They name 7 and 8 as their predecessors, so the leader
refuses them, too. Call 10 begins, and waits. The task then sends 7, 8, 9 and 10.

    State of a call   Event                                       Next state
    waiting           the window has room for it, or for a part   unsent
    waiting           it is too old, or too many wait             ended
    unsent            it is the first, or the task sends it       in flight
    unsent            its deadline passes, or the caller stops    ended
    in flight         its last result, or an error that is final  ended
    in flight         a refusal that need not concern all of it   unsent calls of one proposal
    in flight         any other error                             unsent
    each              all its proposals are cancelled             ended; see `_watch`

Invariants:

- An attempt names the last earlier call that has not ended.
- After an attempt with an unknown outcome, `since` of the call never rises, and no refusal of a
  later attempt says "no effect" to the program. RejectEntry and ApplyFailed do: they are results.
- If the cluster refuses an entry of `propose_many`, the later entries of that call end, too.
- No two processes use the same id, also after a fork.
"""

from __future__ import annotations

import asyncio
import copy
import os
import sys
from abc import ABC, abstractmethod
from collections import OrderedDict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import count, takewhile
from math import inf
from typing import Any, Final
from weakref import WeakSet

from raftify.concurrency.tasks import set_results
from raftify.errors import (
    DeadlineExceeded,
    LeaderTransferring,
    NodeStopped,
    OutcomeUnknown,
    Overloaded,
    PeerUnreachable,
    ProposalDropped,
    ProposalTooLarge,
    QuotaExceeded,
    RaftifyError,
    SessionExpired,
    UnsupportedCommand,
)
from raftify.errors.effects import has_used_timeout, interrupted_by, name_timeout, without_timeout
from raftify.errors.reasons import ErrorReason
from raftify.transport.interface import NodeApi
from raftify.transport.run import (
    FIRST_WINDOW,
    MAX_BYTES,
    MAX_PROPOSALS,
    RESULT_ERRORS,
    Outcome,
    Run,
    are_results,
)
from raftify.wire.tags import ID_BYTES

#: These errors concern only one entry, so the later entries of `propose_many` continue.
_OF_ONE_ENTRY: Final = (*RESULT_ERRORS, ProposalTooLarge, UnsupportedCommand)
#: After these refusals of a call, the leader can still accept some of its proposals.
_OF_A_PART: Final = (ProposalTooLarge, UnsupportedCommand, Overloaded, QuotaExceeded)
#: After these refusals, the same leader can accept the call with another tag.
_WRONG_INDEX: Final = (ErrorReason.CALL_FORGOTTEN, ErrorReason.CALL_AHEAD)
_WRONG_TAG: Final = (*_WRONG_INDEX, ErrorReason.CALL_OUT_OF_ORDER)
#: Seconds before a repetition, if the leader has refused the tag of a call more than once.
_DELAY: Final = 0.02
_BEHIND_OTHERS: Final = (
    "the call has waited too long behind the earlier calls of its node or client; retry more slowly"
)
_BEHIND_UNANSWERED: Final = (
    "the call was not sent, because the leader has not answered the earlier calls of its node or "
    "client. `raftify-cli status` shows whether the leader is slow or down"
)

_instances: Final[WeakSet[OrderedCalls]] = WeakSet()


class OrderedCalls(ABC):
    """The proposals of one node or one client. A subclass finds the leader.

    Args:
        new_id: returns the id of the caller. It is called again in each new event loop.
        max_pending: a single proposal fails with Overloaded behind this many unfinished ones.
    """

    def __init__(self, new_id: Callable[[], bytes], max_pending: int = sys.maxsize) -> None:
        self._new_id = new_id
        self._max_pending = max_pending
        self._id = b""
        self._loop: asyncio.AbstractEventLoop | None = None
        self._last_number = 0
        #: The calls of this iteration, which have no numbers yet. The last one can still grow.
        self._new: list[Call] = []
        #: The other calls that have not ended. `_pending` are those with numbers.
        self._window = CallWindow()
        self._pending = self._window.pending
        #: A callback of the event loop will call `_fill_window`.
        self._will_fill = False
        #: The time of the event loop at which a leader has last named the window.
        self._answer_time = -inf
        #: The time at which an attempt has last reached its deadline without an answer.
        self._timeout_time = -inf
        #: The errors that the leader has told this caller to hold back.
        self._held: dict[asyncio.Future[Outcome], Outcome] = {}
        #: A call may be unsent, so new calls must wait.
        self._is_blocked = False
        #: Sends the unsent calls.
        self._task: asyncio.Task[None] | None = None
        #: The error of the first unsent call, when the task last looked for a leader.
        self._obstacle: RaftifyError | None = None
        #: The last call that was repeated because of its tag. The task ends after each repetition.
        self._refused_number = 0
        #: An index that a member has applied. All later attempts can only follow it in the log.
        self._index = 0
        _instances.add(self)

    # -- the leader -------------------------------------------------------------------------

    @abstractmethod
    def _ready_leader(self, now: float) -> NodeApi | None:
        """Return the leader if a new call can be sent without a wait. Update `_index`."""

    @abstractmethod
    async def _find_leader(self, call: Call, error: RaftifyError | None) -> NodeApi:
        """Wait until `call` may be sent again after `error`. Return the leader; update `_index`.

        Raises:
            ProposalDropped, DeadlineExceeded: the deadline of `call` has passed.
            RaftifyError: no call can be sent anymore.
        """

    @abstractmethod
    def _on_error(self, call: Call, error: RaftifyError) -> bool:
        """Record the error of an attempt. Return True if it had no effect, and is temporary."""

    @abstractmethod
    def _deadline_error(self, call: Call, last_error: RaftifyError | None) -> RaftifyError:
        """Return the error for a call that no leader has accepted before its deadline."""

    def _schedule_flush(self, loop: asyncio.AbstractEventLoop) -> None:
        loop.call_soon(self._flush, self._new)

    def _deliver(
        self, call: Call, waiters: list[asyncio.Future[Outcome]], outcomes: Sequence[Outcome]
    ) -> None:
        """Wake the tasks of the proposals that have just left `call`."""
        if are_results(outcomes):
            set_results(waiters, outcomes)
            return
        for waiter, outcome in zip(waiters, outcomes, strict=True):
            if isinstance(outcome, RaftifyError) and outcome._delay:
                self._held[waiter] = outcome
                waiter.get_loop().call_later(outcome._delay, self._release, waiter)
            else:
                set_results([waiter], [outcome])

    def _release(self, waiter: asyncio.Future[Outcome]) -> None:
        if waiter in self._held:
            set_results([waiter], [self._held.pop(waiter)])

    def release_errors(self) -> None:
        """End the delays of ApplyFailed, because the node stops or the client is closed."""
        for waiter in [*self._held]:
            if waiter.get_loop() is asyncio.get_running_loop():
                self._release(waiter)

    # -- the life of a call -----------------------------------------------------------------

    def add(
        self,
        data: bytes,
        decoded: object,
        loop: asyncio.AbstractEventLoop,
        timeout: float,
        term: int = 0,
        wait_for_apply: bool = True,  # noqa: FBT001, FBT002 - a keyword is slower
        batch: object = None,
    ) -> asyncio.Future[Outcome]:
        """Give a proposal its place in the order. Return the future of its result or its error.

        If that future is cancelled before the proposal has left this process, it is dropped.

        Args:
            decoded: see `Run`.
            term, wait_for_apply, batch: see `Call`.
        """
        if loop is not self._loop:
            self._enter(loop)
        new = self._new
        # Optimized: a method of `Call` for this condition would cost a call for each proposal.
        if not (
            new
            and (call := new[-1]).timeout == timeout
            and call.term == term
            and call.wait_for_apply is wait_for_apply
            and call.batch is batch
            and call.size + len(data) <= MAX_BYTES
            and len(call.data) < MAX_PROPOSALS
        ):
            if not new:
                self._schedule_flush(loop)
            new.append(call := Call(timeout, term, wait_for_apply, batch, [], [], []))
        call.size += len(data)
        call.data.append(data)
        call.decoded.append(decoded)
        waiter: asyncio.Future[Outcome] = asyncio.Future(loop=loop)
        call.waiters.append(waiter)
        return waiter

    async def propose_many(
        self, entries: Sequence[tuple[bytes, object]], timeout: float, term: int = 0
    ) -> list[Any]:
        """Return the outcome of each entry, which is a pair of `data` and `decoded` of `add`."""
        add = partial(
            self.add, loop=asyncio.get_running_loop(), timeout=timeout, term=term, batch=object()
        )
        waiters = [add(data, decoded) for data, decoded in entries]
        try:
            for waiter in reversed(waiters):
                if not waiter.done():
                    await _BatchWait(waiter, waiters)
            return [waiter.result() for waiter in waiters]
        except BaseException:
            for waiter in waiters:
                waiter.cancel()
            raise

    def _enter(self, loop: asyncio.AbstractEventLoop) -> None:
        """Begin again in another event loop. The calls of the previous one may never end."""
        self._loop = loop
        self._id = self._new_id()
        self._new = []
        self._window = CallWindow()
        self._pending = self._window.pending
        self._is_blocked = self._will_fill = False
        self._task = self._obstacle = None

    def _flush(self, calls: list[Call]) -> None:
        """Send the new calls, or let them wait for the window."""
        if calls is not self._new:
            return  # another event loop has taken over
        self._new = []
        loop = asyncio.get_running_loop()
        now = loop.time()
        window = self._window
        for call in calls:
            call.deadline = now + call.timeout
            room = max(self._max_pending - window.proposal_count, 0)
            if call.batch or len(call.data) <= room:
                window.add(call)
                continue
            if room:
                window.add(call.take_first(room))
            problem = f"{self._max_pending} proposals are pending already; retry more slowly"
            self._set_error(call, Overloaded(problem))
        self._fill_window()
        # This is a copy, because `_watch` removes a cancelled call at once.
        for call in [*takewhile(lambda each: each.timer is None, reversed(window.waiting))]:
            call.timer = loop.call_at(call.deadline, self._expire, call)
            self._watch(call)

    def _fill_window(self) -> None:
        """Give the first waiting proposals their numbers, and send them if possible."""
        self._will_fill = False
        now = asyncio.get_running_loop().time()
        window = self._window
        last = next(reversed(self._pending), None)
        calls = []
        while (first := window.first_waiting()) is not None:
            if window.is_too_old(first, now):
                self._expire(first)
            elif (call := window.admit(first, now)) is None:
                break
            else:
                call.last_number = self._last_number = self._last_number + len(call.data)
                calls.append(call)
        if calls and not self._is_blocked and (leader := self._ready_leader(now)) is not None:
            self._send(calls, leader, last)
        for call in calls:
            if self._is_unsent(call):
                self._make_unsent(call)
            self._watch(call)

    def _fill_window_soon(self) -> None:
        """Let the results of one iteration make room together, so that the next runs are large."""
        if self._window.waiting and not self._will_fill:
            self._will_fill = True
            asyncio.get_running_loop().call_soon(self._fill_window)

    def _watch(self, call: Call, _: object = None) -> None:
        """End `call` as soon as no task waits for it. One callback at a time is sufficient."""
        for waiter in reversed(call.waiters):
            if not waiter.done():
                waiter.add_done_callback(partial(self._watch, call))
                return
        if call.attempt is not None and self._window.waiting:
            return  # the leader may still work for it, so it keeps its place until the answer
        if call in self._pending or call in self._window.waiting:
            self._end(call)

    def _make_unsent(self, call: Call) -> None:
        loop = asyncio.get_running_loop()
        if call.timer is not None:
            call.timer.cancel()
        call.timer = loop.call_at(call.deadline, self._expire, call)
        self._is_blocked = True
        if self._task is None or self._task.done():
            self._task = loop.create_task(self._send_unsent(), name="raftify-repeat-calls")

    def _end(self, call: Call) -> None:
        """Let the later calls pass `call`. An attempt that has not left this process is dropped."""
        self._window.remove(call)
        self._fill_window_soon()
        attempt, call.attempt = call.attempt, None
        if attempt is not None:
            attempt.cancel()  # if it has failed, asyncio now logs no unretrieved exception
        if call.timer is not None:
            call.timer.cancel()
        if self._is_blocked and not self._pending:
            self._is_blocked = False
            if self._task is not None:
                self._task.cancel()
            self._task = self._obstacle = None

    # -- outcomes ---------------------------------------------------------------------------

    def _on_outcomes(self, call: Call, outcomes: Sequence[Outcome]) -> None:
        """Take the outcomes of the first proposals of `call`."""
        if call.attempt is not None:
            self._take_window(call.attempt)
        waiters = call.waiters[: len(outcomes)]
        del call.waiters[: len(outcomes)]
        if call.waiters and call in self._pending:
            self._window.count(call)
            self._fill_window_soon()
        else:
            self._end(call)
        self._deliver(call, waiters, outcomes)

    def _take_window(self, attempt: Run) -> None:
        if attempt.window:
            self._window.size = attempt.window
            self._answer_time = attempt.get_loop().time()

    def _settle(self, call: Call, _: object = None) -> list[Call]:
        """If the attempt of `call` has failed, end it, or make it unsent. Return its new parts."""
        attempt = call.attempt
        if attempt is None or not attempt.done():
            return []
        call.attempt = None
        self._take_window(attempt)
        if attempt.cancelled() or (attempt.exception() and all(w.done() for w in call.waiters)):
            self._end(call)
        elif not isinstance(error := attempt.exception(), RaftifyError):
            assert error is not None  # a bug; the last outcome would have ended the call
            self._end(call)
            for waiter in call.waiters:
                if not waiter.done():
                    waiter.set_exception(copy.copy(error))
        elif len(call.waiters) > 1 and isinstance(error, _OF_A_PART) and not error._reason:
            return self._split(call, error)
        elif (final := self._final_error(call, error)) and isinstance(error, _OF_ONE_ENTRY):
            self._set_error(call, final)
        elif final:
            self._fail(call, final)
        else:
            call.error = error
            call.decoded = [None] * len(call.data)  # `apply` may have received them
            self._make_unsent(call)
        return []

    def _split(self, call: Call, error: RaftifyError) -> list[Call]:
        """Replace `call` by a call for each of its proposals, which then has its own outcome."""
        pending = self._pending
        later = [*takewhile(lambda each: each is not call, reversed(pending))]
        self._window.remove(call)
        call.error = error if call.deadline <= asyncio.get_running_loop().time() else None
        parts = [
            replace(call, data=[data], decoded=[None], waiters=[waiter], last_number=number)
            for number, data, waiter in zip(count(call.number), call.data, call.waiters)
        ]
        for part in parts:
            self._window.count(part)
            self._make_unsent(part)
            self._watch(part)
        call.waiters = []
        for each in reversed(later):
            pending.move_to_end(each)
        return parts

    def _final_error(self, call: Call, error: RaftifyError) -> RaftifyError | None:
        """Return the error with which `call` ends after a failed attempt, or None to repeat it."""
        reason = error._reason
        if isinstance(error, RESULT_ERRORS) or reason is ErrorReason.CALL_TERM_ENDED:
            return error
        left = call.deadline - asyncio.get_running_loop().time()
        if reason is ErrorReason.CALL_LATE or left <= 0:
            self._window.on_late(call)
        has_waited_at_leader = left <= 0 and type(error) is ProposalDropped
        if (reason is ErrorReason.CALL_LATE or has_waited_at_leader) and not call.is_unknown:
            return error
        # A custom transport sends nothing while it waits for the results of earlier calls.
        if left <= 0 and isinstance(error, PeerUnreachable) and (cause := self._wait_error(call)):
            return cause
        if reason is ErrorReason.CALL_FORGOTTEN and call.is_unknown:
            return SessionExpired(
                "the response was lost, and the leader does not remember the entries of that "
                "time. The proposal may have taken effect"
            )
        if reason in _WRONG_TAG:
            if reason in _WRONG_INDEX and call.leader is not None:
                self._index = call.leader.applied_index
                # A restored cluster has a shorter log. An earlier index is always safe.
                call.since = min(call.since, self._index)
            return None
        is_temporary = self._on_error(call, error)
        if isinstance(error, OutcomeUnknown):
            call.is_unknown = True
            if not has_used_timeout(error, left):
                return None
            self._timeout_time = asyncio.get_running_loop().time()
            return error
        if call.is_unknown:
            return None if is_temporary else _after_unknown(error)
        is_for_other_leader = call.term and not isinstance(error, Overloaded)
        return None if is_temporary and not is_for_other_leader else error

    def _wait_error(self, call: Call) -> ProposalDropped | None:
        """Return the error for a late `call` that is in no log, if earlier ones have delayed it."""
        if call.is_unknown:
            return None
        recently = asyncio.get_running_loop().time() - call.timeout / 2
        if self._answer_time > recently:
            return Overloaded(_BEHIND_OTHERS)
        first = next(iter(self._pending), call)
        was_behind = first.attempt is not None or self._timeout_time > recently
        return ProposalDropped(_BEHIND_UNANSWERED) if was_behind else None

    def _expire(self, call: Call) -> None:
        """End a waiting or unsent call that is too old."""
        last_error = call.error
        if last_error is None or last_error._reason in _WRONG_TAG:
            # Another error of another call could quote the data of that call.
            is_shared = isinstance(self._obstacle, Overloaded | LeaderTransferring)
            last_error = self._obstacle if is_shared else None
        # On a custom transport, the calls behind a slow one fail with PeerUnreachable.
        may_have_waited = last_error is None or isinstance(last_error, PeerUnreachable)
        wait_error = self._wait_error(call) if may_have_waited else None
        error = wait_error or self._deadline_error(call, last_error)
        error.__cause__ = last_error
        if call.is_unknown and not isinstance(error, OutcomeUnknown):
            cause = error
            error = DeadlineExceeded(
                "no result before the deadline; the proposal takes effect once or never: "
                + without_timeout(cause)
            )
            error.__cause__ = cause
        self._fail(call, error)

    def _fail(self, call: Call, error: RaftifyError) -> None:
        """End `call` with `error`. End the rest of its batch, too, so that it has no hole."""
        self._set_error(call, error)
        is_in_log = call.is_unknown
        for later in [*self._pending] if call.batch and call.last_number else ():
            if later.batch is not call.batch or later.last_number < call.last_number:
                continue
            attempt = later.attempt
            is_answered = attempt is not None and attempt.done() and not attempt.cancelled()
            answer = attempt.exception() if attempt and is_answered else None
            if isinstance(answer, _OF_ONE_ENTRY) and len(later.waiters) == 1:
                self._settle(later)
                continue
            # An attempt in flight is appended only after the call before it.
            is_open = attempt is not None and is_in_log and not attempt.done()
            later.is_unknown |= is_open or isinstance(answer, OutcomeUnknown)
            is_in_log = later.is_unknown
            self._set_error(later, _for_other_call(error, later))
        while call.batch and (rest := self._window.first_waiting()) and rest.batch is call.batch:
            self._set_error(rest, _copy(error))

    def _set_error(self, call: Call, error: RaftifyError) -> None:
        name_timeout(error, call.timeout)
        self._end(call)
        others = [_copy(error) for _ in call.waiters[1:]]
        self._on_outcomes(call, [error, *others][: len(call.waiters)])

    # -- repetitions ------------------------------------------------------------------------

    async def _send_unsent(self) -> None:
        """Find the leader and send the unsent calls, until there are none."""
        await asyncio.sleep(0)  # `asyncio.eager_task_factory` would run this inside `_send`
        while (first := self._first_unsent()) is not None:
            error = first.error
            is_wrong_tag = error is not None and error._reason in _WRONG_TAG
            if is_wrong_tag:
                if first.last_number == self._refused_number:
                    await asyncio.sleep(_DELAY)
                self._refused_number = first.last_number
            self._obstacle = error
            try:
                leader = await self._find_leader(first, None if is_wrong_tag else error)
                await self._end_hopeless_attempts(first, leader)
                self._send([*self._pending], leader, None)
            except (ProposalDropped, DeadlineExceeded):
                if self._is_unsent(first):
                    self._expire(first)
            except RaftifyError as failure:
                for call in [*self._pending]:
                    if self._is_unsent(call):
                        self._fail(call, _for_other_call(failure, call))
                while (waiting := self._window.first_waiting()) is not None:
                    self._set_error(waiting, _copy(failure))
        self._is_blocked = False
        self._obstacle = None

    def _is_unsent(self, call: Call) -> bool:
        return call.attempt is None and call in self._pending

    def _first_unsent(self) -> Call | None:
        """Return the first unsent call. `_settle` may not have seen its failed attempt yet."""
        while True:
            for call in self._pending:
                if call.attempt is None or call.attempt.done():
                    break
            else:
                return None
            if call.attempt is None:
                return call
            for call in [*self._pending]:
                self._settle(call)

    async def _end_hopeless_attempts(self, first: Call, leader: NodeApi) -> None:
        """End the attempts in flight that would make `leader` refuse the calls behind them."""
        error = first.error
        if error is None or isinstance(error, OutcomeUnknown):
            return
        # The attempts behind a refused call will be refused, too. Their answers come in order.
        for call in [*reversed(self._pending)]:
            if call.last_number <= first.last_number:
                break
            if call.attempt is not None and call.leader is leader and not call.attempt.done():
                await asyncio.wait([call.attempt])
        is_hole = error._reason is ErrorReason.CALL_OUT_OF_ORDER
        for call in [*self._pending]:
            attempt = call.attempt
            if is_hole and attempt is not None and call.leader is not leader and not attempt.done():
                # That node can be frozen, and would then block all calls until a timeout.
                attempt.set_exception(OutcomeUnknown("a former leader has not responded"))
            self._settle(call)

    def _send(self, calls: list[Call], leader: NodeApi, last: Call | None) -> None:
        """Send the unsent ones of `calls`, which follow the call `last`.

        If the connection or the leader's queue refuses one at once, the later ones stay unsent.
        """
        now = asyncio.get_running_loop().time()
        pending = self._pending
        lowest_pending = next(iter(pending)).number if pending else 0
        after = last.last_number if last else 0
        batch = last.batch if last else None
        left = calls[::-1]
        while left:
            call = left.pop()
            if call.attempt is None and call in pending:
                if call.deadline <= now:
                    self._expire(call)
                    continue
                if call.timer is not None:
                    call.timer.cancel()
                if not call.is_unknown:
                    call.since = self._index
                tag = self._id, call.number, after, call.since, lowest_pending, call.term
                receiver = partial(self._on_outcomes, call)
                call.attempt = attempt = Run(call.data, call.deadline, tag, receiver, call.decoded)
                attempt.waiters = None if call.is_unknown else call.waiters
                attempt.is_bound = batch is not None and call.batch is batch
                call.leader = leader
                try:
                    leader.submit(attempt)
                except RaftifyError as error:  # for example, the process was forked
                    attempt.set_exception(error)
                if not attempt.done():
                    attempt.add_done_callback(partial(self._settle, call))
                else:
                    left += reversed(self._settle(call))
                    if call in pending:
                        return
            if call in pending:
                after = call.last_number
                batch = call.batch


@dataclass(slots=True, eq=False)
class Call:
    """The proposals of a run that have no outcome yet."""

    #: Seconds for all attempts.
    timeout: float
    #: If it is not 0, only the leader of this term may append the entries.
    term: int
    #: See `Raft.propose`.
    wait_for_apply: bool
    #: The calls of one `propose_many` share this object.
    batch: object
    #: For each proposal: the arguments of `Run`, and the future that its task awaits.
    data: list[bytes]
    decoded: list[object]
    waiters: list[asyncio.Future[Outcome]]
    #: The bytes of the proposals, while further ones can join the call.
    size: int = 0
    #: The number of the last proposal, and the time of the event loop at which the attempts end.
    last_number: int = 0
    deadline: float = 0.0
    #: The attempt in flight. None while the call is unsent, and after its end.
    attempt: Run | None = None
    #: The receiver and the `since` of the last attempt.
    leader: NodeApi | None = None
    since: int = 0
    #: The error of the last attempt.
    error: RaftifyError | None = None
    #: An attempt may be in the log.
    is_unknown: bool = False
    #: The call has waited for the window for half of its timeout.
    has_waited_long: bool = False
    #: Ends a waiting or unsent call at its deadline.
    timer: asyncio.TimerHandle | None = None
    #: On a follower: the results of its own state machine, by number.
    own_results: dict[int, bytes] = field(default_factory=dict)

    @property
    def number(self) -> int:
        """The number of the first proposal."""
        return self.last_number + 1 - len(self.waiters)

    def take_first(self, count: int) -> Call:
        """Move the first proposals of a call without numbers into a new call."""
        proposals = self.data[:count], self.decoded[:count], self.waiters[:count]
        del self.data[:count], self.decoded[:count], self.waiters[:count]
        options = self.timeout, self.term, self.wait_for_apply, self.batch
        return Call(*options, *proposals, deadline=self.deadline)


class CallWindow:
    """Counts the proposals in the window, and keeps the calls that wait for it.

    Each answer of the leader names a *window*: the number of proposals that this caller may have in
    flight. The others wait without numbers. So the excess of an overload costs the leader nothing,
    other callers do not wait behind it, and its refusal leaves no gap in the numbers.

    Under a lasting overload, each call would reach the window just before its deadline, and would
    get no result. So after such a late call, the caller *sheds* load until no call waits: it
    refuses each call that has waited for half of its timeout.

    Example: `apply` takes 10 entries a second, and the program begins 20, with a timeout of 10 s.
    After about 20 s, a call is late. From then on, half of the calls succeed after 5.5 s. The
    others get Overloaded after 5 s. But a single burst of 75 calls is never late, so all of them
    succeed.

    Invariant: the calls enter the window in the order of their start.
    """

    def __init__(self) -> None:
        self.size = FIRST_WINDOW
        #: The calls in the window and before it, in their order, and the sums of their proposals.
        self.pending: OrderedDict[Call, int] = OrderedDict()
        self.waiting: OrderedDict[Call, None] = OrderedDict()
        self._pending_count = 0
        self._waiting_count = 0
        self._is_shedding = False

    @property
    def proposal_count(self) -> int:
        return self._pending_count + self._waiting_count

    def add(self, call: Call) -> None:
        self.waiting[call] = None
        self._waiting_count += len(call.data)

    def first_waiting(self) -> Call | None:
        return next(iter(self.waiting), None)

    def is_too_old(self, call: Call, now: float) -> bool:
        """Return True if the waiting `call` should be refused."""
        return now >= call.deadline - (call.timeout / 2 if self._is_shedding else 0)

    def admit(self, call: Call, now: float) -> Call | None:
        """Move the waiting `call`, or its first part, into the window. Return None without room."""
        room = self.size - self._pending_count
        if room <= 0:
            return None
        if room < len(call.data):
            call = call.take_first(room)
            self._waiting_count -= room
        else:
            self.remove(call)
        call.has_waited_long = now > call.deadline - call.timeout / 2
        self.count(call)
        return call

    def count(self, call: Call) -> None:
        """Count the proposals that `call` has in the window now."""
        self._pending_count += len(call.waiters) - self.pending.get(call, 0)
        self.pending[call] = len(call.waiters)

    def remove(self, call: Call) -> None:
        """Forget `call`, whether it waits or is in the window."""
        if call not in self.waiting:
            self._pending_count -= self.pending.pop(call, 0)
            return
        del self.waiting[call]
        self._waiting_count -= len(call.data)
        if not self.waiting:
            self._is_shedding = False

    def on_late(self, call: Call) -> None:
        """Record that the time of `call` was too short. Only a long wait here shows an overload."""
        if call.has_waited_long and self.waiting:
            self._is_shedding = True


def new_caller_id() -> bytes:
    """Return an id from the system's random source. A seeded one would repeat after a restart."""
    return os.urandom(ID_BYTES)


class _BatchWait(asyncio.Future[None]):
    """Waits for one of the `waiters` of `propose_many`. Its cancellation cancels all of them.

    The cancelled task continues only in a later iteration. Until then, the later proposals could
    enter the log without the cancelled one.
    """

    def __init__(
        self, waiter: asyncio.Future[Outcome], waiters: list[asyncio.Future[Outcome]]
    ) -> None:
        super().__init__()
        self._waiters = waiters
        waiter.add_done_callback(lambda _: set_results([self], [None]))

    def cancel(self, msg: object = None) -> bool:
        for waiter in self._waiters:
            waiter.cancel()
        return super().cancel(msg)


def _after_unknown(error: RaftifyError) -> RaftifyError:
    """Return the error for a call that may be in the log, and whose repetition has failed."""
    if isinstance(error, NodeStopped):
        return interrupted_by(error)
    unknown = OutcomeUnknown(f"the proposal may take effect, and cannot be repeated: {error}")
    unknown.__cause__ = error
    return unknown


def _for_other_call(error: RaftifyError, call: Call) -> RaftifyError:
    """Return the error with which `call` ends, because `error` has ended an earlier call."""
    if call.is_unknown and not isinstance(error, OutcomeUnknown):
        return _after_unknown(error)
    return _copy(error)


def _copy(error: RaftifyError) -> RaftifyError:
    """An exception that many tasks raise would collect all their tracebacks."""
    own = copy.copy(error)
    own.__cause__ = error.__cause__
    return own


def _leave_loops() -> None:
    """Let each caller get a new id at its next call. Runs in the child, directly after a fork."""
    for calls in _instances:
        calls._loop = None


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_leave_loops)
