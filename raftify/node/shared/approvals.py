"""Approvals: decides which entries a process may apply, and which failed ones it may reject.

Like the core, this is a machine without I/O. Its methods are events, and `review` returns commands.

An entry is *approved* when a leader has applied it. Only a leader applies any other entry. So if an
entry of the current term fails there, no member has applied it, and the leader can reject it.

An inherited entry may have been applied and acknowledged by an earlier leader that has told no
other member. A term is *closed* when it is known that its leader has applied no entry after
`approved`, and never will. A leader rejects an inherited entry only if the terms in its log from
that entry on are all closed.

Example: node 1 leads term 3, commits entry 7, and is cut off. Entry 7 fails on node 2, the leader
of term 4. Node 2 waits, because term 3 is open. Node 1 returns, and reports that term 3 is closed.
If it reports `approved=6`, node 2 rejects the entry. With `approved=7`, the entry counts.

A rejection that *waits* closes the terms for the entries between its failed entry and itself. The
earlier terms were closed when it was written. And its own leader applies none of these entries
until a further entry of its term is committed. So only the terms after the rejection can be open.

Example: entry 10 of term 3 rejects entry 7. All machines lose their power during the undo. Entry 11
has term 4, and entry 8 fails there. That leader needs no report, because term 3 ends at entry 10.

Invariants:

- A leader applies an entry that is not approved only after it has processed a committed entry of
  its own term. So it knows all earlier rejections, and each later leader has its term in the log.
- A follower gets no approval from a rejected entry up to before its rejection, and uses an approval
  only when it has processed all entries up to it. So it knows a rejection before it needs it.
- A process closes its own term only in a later term. It reports no term during a batch that could
  still raise `approved`.
- Without an operator, no entry is both approved and rejected.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable
from enum import Enum, auto
from typing import Final, NamedTuple

from raftify.errors import InvariantViolation


class Stage(Enum):
    """The state of the decision about one entry, in one process."""

    #: The entry has not failed here, or its failure has ended.
    NONE = auto()
    #: It has failed, and no leader is known to have applied it.
    UNDECIDED = auto()
    #: This leader has appended its rejection.
    REJECTING = auto()
    #: It has failed, although it is approved. Only another process or a snapshot can pass it.
    COUNTS = auto()


class Event(Enum):
    """A cause for another `Stage`."""

    #: The state machine has raised for an entry that was not approved, or for an approved one.
    FAILED = auto()
    FAILED_APPROVED = auto()
    #: Another leader has applied the entry.
    APPROVED = auto()
    #: This node leads, and the terms from the entry on are closed, or an operator has decided.
    MAY_REJECT = auto()
    #: The core has refused the rejection, or the term has ended before its commit.
    REJECTION_LOST = auto()
    #: A rejection is committed, or a snapshot has replaced the entry.
    DECIDED = auto()


class Action(Enum):
    """The work that a transition leaves to the caller."""

    #: Append `RejectFailed` for the entry. If that is not possible, call `on_rejection_lost`.
    REJECT = auto()
    #: Apply the entry once more, as each follower does once.
    RETRY = auto()


_TRANSITIONS: Final[dict[tuple[Stage, Event], tuple[Stage, Action | None]]] = {
    (Stage.NONE, Event.FAILED): (Stage.UNDECIDED, None),
    (Stage.NONE, Event.FAILED_APPROVED): (Stage.COUNTS, None),
    (Stage.UNDECIDED, Event.APPROVED): (Stage.NONE, Action.RETRY),
    (Stage.UNDECIDED, Event.MAY_REJECT): (Stage.REJECTING, Action.REJECT),
    (Stage.UNDECIDED, Event.DECIDED): (Stage.NONE, None),
    (Stage.REJECTING, Event.REJECTION_LOST): (Stage.UNDECIDED, None),
    (Stage.REJECTING, Event.DECIDED): (Stage.NONE, None),
    (Stage.COUNTS, Event.DECIDED): (Stage.NONE, None),
}


class Command(NamedTuple):
    """An `Action` for one entry."""

    action: Action
    entry_index: int


class Report(NamedTuple):
    """A fact that stays true: the leaders of `closed_terms` apply no entry after `approved`."""

    approved: int = 0
    closed_terms: tuple[int, ...] = ()


class Approvals:
    """The knowledge of one process about approved entries and closed terms, and its failures."""

    def __init__(self) -> None:
        #: The last entry that any leader is known to have applied.
        self.approved = 0
        #: The term of the last entry in the state of this process.
        self.applied_term = 0
        #: The stage of each entry that has failed here. It is never `Stage.NONE`.
        self.failures: dict[int, Stage] = {}
        #: The current term if this process has been its leader, or 0. It stays after the loss of
        #: the quorum, and so does the limit, so that callers get the results of committed entries.
        self.led_term = 0
        #: The highest approval that a leader has sent. It may not be usable yet.
        self.offered = 0
        #: An earlier value of `offered` that is used first, so that a late follower makes progress.
        self._next_offer = 0
        #: The last entry that this process may apply in any role, and as the leader of `led_term`.
        self._follower_limit = 0
        self._leader_limit = 0
        self._is_leader = False
        self._closed_terms: set[int] = set()
        #: The last committed entry that `on_progress` has reported.
        self._processed = 0
        #: The entries between the last rejection that waits and its failed entry.
        self._held = range(0)

    @property
    def limit(self) -> int:
        """The last entry that the process may apply now. It falls at a new term or a failure."""
        limit = max(min(self._follower_limit, self._processed), self._leader_limit)
        return min(limit, min(self.failures) - 1) if self.failures else limit

    @property
    def is_deciding(self) -> bool:
        """True if this process leads, and knows the rejections of all earlier leaders."""
        return self._is_leader

    def must_resume(self, last_index: int) -> bool:
        """Return True if this leader has skipped a rejected entry, and needs a further entry."""
        is_waiting = self._is_leader and last_index == self._held.stop
        return is_waiting and self.approved >= self._held.start - 1

    def report(self, busy_until: int = 0) -> Report:
        """Return the knowledge for other processes. The running batch ends at `busy_until`."""
        if not self._closed_terms or busy_until > self.approved:
            return Report(self.approved)
        return Report(self.approved, tuple(sorted(self._closed_terms)))

    def open_terms(self, index: int, term_at: Callable[[int], int]) -> list[int]:
        """Return the other terms whose leader may have applied the unapproved entry at `index`."""
        first = self._held.stop + 1 if index in self._held else index
        indexes = range(first, self._processed + 1)
        terms: list[int] = []
        position = 0
        while position < len(indexes):
            terms.append(term_at(indexes[position]))
            position = bisect_right(indexes, terms[-1], position, key=term_at)
        return [term for term in terms if term != self.led_term and term not in self._closed_terms]

    def is_closed(self, term: int) -> bool:
        return term in self._closed_terms or term < self.applied_term

    # -- events -----------------------------------------------------------------------------

    def on_start(self, replay_until: int) -> None:
        """Allow the entries that an earlier process of this node has applied."""
        self._follower_limit = max(replay_until, self._follower_limit)

    def on_report(self, report: Report) -> None:
        """Add the knowledge of a member, or of an earlier process of this node."""
        self.approved = max(report.approved, self.approved)
        self._closed_terms.update(report.closed_terms)

    def on_approval(self, index: int) -> None:
        """Record that a leader allows the entries up to `index`."""
        if index > self.offered:
            self.offered = index
            self.approved = max(index, self.approved)

    def on_progress(
        self, term: int, processed: int, *, is_leader: bool, was_elected: bool = False
    ) -> None:
        """Record the state of the core.

        Args:
            processed: the last entry that is committed and durable. `on_rejected` was called for
                each rejection up to it.
            is_leader: this node leads `term`, and has processed an entry of that term.
            was_elected: this node leads `term`. Its entries can be committed without its knowledge,
                so it must close the term also if it applies nothing.
        """
        if self.led_term and self.led_term != term:
            self._closed_terms.add(self.led_term)
            self.led_term = self._leader_limit = 0
            for index in self._in_stage(Stage.REJECTING):
                self.on_rejection_lost(index)
        self._processed = processed
        self._is_leader = is_leader
        if is_leader or was_elected:
            self.led_term = term
            self._closed_terms.discard(term)  # a crash can have lost an earlier election
        if is_leader:
            is_waiting = processed == self._held.stop
            self._leader_limit = self._held.start - 1 if is_waiting else processed
        if self._next_offer <= processed:
            usable = self.offered if self.offered <= processed else self._next_offer
            self._follower_limit = max(usable, self._follower_limit)
            self._next_offer = self.offered

    def on_applied(self, index: int, term: int) -> None:
        """Record that the state has the entries up to `index`, the last of which has `term`."""
        self.approved = max(index, self.approved)
        self.applied_term = term
        self._follower_limit = max(index, self._follower_limit)
        if self._closed_terms:  # each entry that is not approved has at least this term
            self._closed_terms = {each for each in self._closed_terms if each >= term}
        for failed in [each for each in self.failures if each <= index]:
            self._move(failed, Event.DECIDED)  # a snapshot has replaced it

    def on_failed(self, index: int, *, was_approved: bool) -> None:
        """Record that the state machine has raised for an entry that the log has not rejected."""
        self._move(index, Event.FAILED_APPROVED if was_approved else Event.FAILED)

    def on_rejected(self, index: int, waits_at: int = 0) -> None:
        """Record that a rejection of the entry at `index` is committed.

        Args:
            waits_at: the index of the rejection if it waits, or else 0.
        """
        if waits_at:
            self._held = range(index + 1, waits_at)
            self._leader_limit = min(index, self._leader_limit)
        if index in self.failures:
            self._move(index, Event.DECIDED)

    def on_rejection_lost(self, index: int) -> None:
        self._move(index, Event.REJECTION_LOST)

    def review(self, term_at: Callable[[int], int], *, overruled: int = 0) -> list[Command]:
        """Decide about the failed entries, and return the commands for the caller.

        Args:
            term_at: returns the term of a processed entry that is not approved.
            overruled: an operator accepts that the leader of an open term has applied this entry.
        """
        commands: list[Command] = []
        for index in self._in_stage(Stage.UNDECIDED):
            if index <= self.approved:
                commands += self._move(index, Event.APPROVED)
            elif self._is_leader and (index == overruled or not self.open_terms(index, term_at)):
                commands += self._move(index, Event.MAY_REJECT)
        return commands

    def _in_stage(self, stage: Stage) -> list[int]:
        return [index for index, each in self.failures.items() if each is stage]

    def _move(self, index: int, event: Event) -> list[Command]:
        before = self.failures.pop(index, Stage.NONE)
        if (before, event) not in _TRANSITIONS:
            raise InvariantViolation(f"entry {index} is in {before}, which does not allow {event}")
        after, action = _TRANSITIONS[before, event]
        if after is not Stage.NONE:
            self.failures[index] = after
        return [] if action is None else [Command(action, index)]
