"""CallWindow: the proposals of one caller wait here until the leader has room for them.

Each answer of the leader names a *window*: the number of proposals that this caller may have in
flight. The others wait without numbers. So the excess of an overload costs the leader nothing,
other callers do not wait behind it, and its refusal leaves no gap in the numbers.

Under a lasting overload, each call would reach the window just before its deadline, and would get
no result. So after such a late call, the caller *sheds* load until no call waits: it refuses each
call that has waited for half of its timeout.

Example: `apply` takes 10 entries a second, and the program begins 20, with a timeout of 10 s. After
about 20 s, a call is late. From then on, half of the calls succeed after 5.5 s. The others get
Overloaded after 5 s. But a single burst of 75 calls is never late, so all of them succeed.

Invariant: the calls enter the window in the order of their start.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from dataclasses import dataclass, field

from raftify.errors import RaftifyError
from raftify.transport.interface import NodeApi
from raftify.transport.run import FIRST_WINDOW, Outcome, Run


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
    """Counts the proposals in the window, and keeps the calls that wait for it."""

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
