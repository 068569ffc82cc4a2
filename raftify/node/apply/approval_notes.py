"""ApprovalNotes: passes the knowledge of `Approvals` to the next process of this node.

Without it, a restarted node could apply nothing until it has a leader. And the term of a leader
that has crashed would stay open, so a failed entry of that term would need an operator. There are
two notes, because the exact one must not cost a flush:

- The *durable note* is a file in the data directory. The node writes it about once a second, and at
  a clean stop. It can be old, so it has only the terms that were closed at that time.
- The *live note* is in shared memory, which survives the process, but not the machine. The node
  writes it after each batch, before any caller gets a result. So it also has the current term.

Example: node 1 leads term 3, and has applied entry 6. It is killed while entry 7 fails. Its next
process reads from the live note that term 3 is closed at 6, and the leader rejects entry 7. After a
power failure, only the durable note exists, and term 3 stays open.

Invariant: each note is a true `Report` for the next process, whenever this one ends. So a missing
or an old note can cost a pause, but never an acknowledged write.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterable
from typing import Final

from raftify.errors import StorageError
from raftify.node.apply.applier import Applier
from raftify.node.shared.approvals import Report
from raftify.node.shared.context import NodeContext
from raftify.storage.live_note import LiveNote
from raftify.storage.restart_files import RestartFiles

_NOTE: Final = "approved"
#: The least seconds between two durable notes, and their least multiple of the time for one.
_NOTE_SECONDS: Final = 1.0
_NOTE_FACTOR: Final = 20
#: The name of a file has room for this number of terms.
_MAX_DURABLE_TERMS: Final = 8
#: The numbers of the live note: the end of the replay, the term of the last applied entry,
#: `Report.approved`, and then the closed terms.
_REPLAY, _APPLIED_TERM, _APPROVED, _FIRST_TERM = range(4)


def write_note(files: RestartFiles, cluster_uid: str, replay_until: int, report: Report) -> None:
    """Write the durable note. This blocks, and raises StorageError."""
    numbers = (report.approved, *report.closed_terms[:_MAX_DURABLE_TERMS])
    files.set_note(_NOTE, (replay_until, "_".join((cluster_uid, *map(str, numbers)))))


class ApprovalNotes:
    """Reads and writes both notes. A storage can lack either of them."""

    def __init__(self, context: NodeContext, applier: Applier) -> None:
        self._context = context
        self._state = context.state
        self._applier = applier
        self._condition = applier.condition
        self._approvals = applier.condition.approvals
        self._files = context.storage.restart_files()
        self._live: LiveNote | None = None
        #: The UID of the cluster to which `_live` belongs. A new node has none yet.
        self._live_uid = ""
        #: The end of the replay in the durable note, and the earliest time of the next one.
        self._noted = 0
        self._next_time = 0.0

    async def load(self) -> int:
        """Pass the notes to `Approvals`. Return the last entry that needs no leader for its replay.

        Raises:
            StorageError: the directory cannot be read.
        """
        storage = self._context.storage
        uid = self._state.cluster_uid
        notes = await self._context.executors.storage.run(self._files.notes) if self._files else {}
        if _NOTE in notes:
            index, text = notes[_NOTE]
            noted_uid, *parts = text.split("_")
            if noted_uid == uid:  # a recovery begins another cluster, and can change the terms
                self._noted = index
                approved, *terms = map(int, parts)
                self._approvals.on_report(Report(approved, tuple(terms)))
        if (live := self._open_live()) is None:
            return self._noted
        numbers = live.numbers
        last = storage.last_index()
        if numbers[_REPLAY] > last or numbers[_APPLIED_TERM] > storage.term(last):
            # The disk has returned to an earlier state, so its log can have other entries.
            for position in reversed(range(len(numbers))):
                numbers[position] = 0
        closed_terms = tuple(filter(None, numbers[_FIRST_TERM:]))
        self._approvals.on_report(Report(numbers[_APPROVED], closed_terms))
        # A durable note that is written during a batch has no terms.
        self._note_terms(self._approvals.report().closed_terms)
        return max(numbers[_REPLAY], self._noted)

    # -- the live note ----------------------------------------------------------------------

    def on_applied(self) -> None:
        """Record the last batch. No caller may get one of its results before this call."""
        if live := self._live or self._open_live():
            numbers = live.numbers
            approvals = self._approvals
            numbers[_APPROVED] = approvals.approved
            numbers[_APPLIED_TERM] = max(approvals.applied_term, numbers[_APPLIED_TERM])
            index = self._condition.last_whole(self._state.applied)
            numbers[_REPLAY] = max(index, numbers[_REPLAY])

    def on_term(self) -> None:
        """Record that this node has begun or ceased to lead. The end of the process closes it."""
        self._note_terms(filter(None, [self._approvals.led_term]))

    def _note_terms(self, terms: Iterable[int]) -> None:
        self.on_applied()  # a term is closed only at that index
        if live := self._live:
            for term in terms:
                live.numbers[_FIRST_TERM + term % (len(live.numbers) - _FIRST_TERM)] = term

    def _open_live(self) -> LiveNote | None:
        if self._live_uid != self._state.cluster_uid:
            self._live_uid = self._state.cluster_uid
            self._live = self._context.storage.live_note(self._live_uid)
        return self._live

    # -- the durable note -------------------------------------------------------------------

    def on_tick(self) -> None:
        index = self._condition.last_whole(self._state.applied)
        if index > self._noted and asyncio.get_running_loop().time() >= self._next_time:
            self._next_time = math.inf
            self._context.background.add(asyncio.create_task(self._renew(index)))

    async def _renew(self, index: int) -> None:
        clock = asyncio.get_running_loop().time
        start = clock()
        await self._write(index, self._approvals.report(self._applier.busy_until))
        self._next_time = clock() + max(_NOTE_SECONDS, _NOTE_FACTOR * (clock() - start))

    async def on_stop(self) -> None:
        """Close this node's term in the durable note, and delete the live one.

        The applier has ended, so no caller gets a further result.
        """
        self._approvals.on_progress(0, self._state.conf_applied_index, is_leader=False)
        index = max(self._condition.last_whole(self._state.applied), self._noted)
        report = self._approvals.report()
        is_whole = len(report.closed_terms) <= _MAX_DURABLE_TERMS
        if await self._write(index, report) and is_whole and self._live is not None:
            self._live.delete()

    async def _write(self, index: int, report: Report) -> bool:
        if self._files is None:
            return False
        uid = self._state.cluster_uid
        try:
            await self._context.executors.storage.run(write_note, self._files, uid, index, report)
        except StorageError as error:
            self._context.logger.warning("cannot leave a note for the next start: %s", error)
            return False
        self._noted = index
        return True
