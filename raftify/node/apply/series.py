"""Series: lets many failed entries share their rejections and their undos.

The leader appends no proposal until it has applied each rejection. So the entries before the first
rejection are a fixed *backlog*, and their failures are a *series*. Each failure costs a commit and
an undo, and all other calls wait for the end of the series.

The first failure is rejected alone, so one bad entry harms no other call. The same holds while the
series is short. In a longer series, the leader saves that work:

- With `has_atomic_apply`, it *looks ahead*: a batch continues after a failure, and one rejection
  names all its failed entries. The results count when that rejection is committed.
- Before an undo, it makes a *trial*: it passes the rest of the backlog to `apply`, on the dirty
  state. The rejection also discards the entries that raise an exception there.
- If trials do not end the series, or if one hangs, the rejection discards the rest of the backlog.
  For example, the half-applied entry has hidden the bug from the trial.

Example: the entries 7, 8 and 10 meet one bug, and a restore takes 0.5 s. Entry 7 fails, and is
undone. Entry 8 fails, and the trial finds entry 10. The callers of 7 and 8 get ApplyFailed, and
that of 10 gets EntryDiscarded. Entry 9 is applied after the second undo.

Invariants:

- A trial gives no result, and approves no entry. It proves nothing, because its state is wrong. So
  its entries never get ApplyFailed.
- No entry after an unapproved one is approved. So a leader that may reject the failed entry may
  also discard the later ones.
- A trial and a look-ahead stay between a rejected entry and its committed rejection. So if a state
  machine stores their effects in its own files, the next start undoes that state. It also takes no
  approval from it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from math import inf
from typing import Final

from raftify.errors import StateMachineError, StorageError
from raftify.errors.tracebacks import drop_tracebacks
from raftify.node.apply.entries import BATCH_BYTES, count_first_term, payloads_of, stamps_in
from raftify.node.apply.runner import StateMachineRunner
from raftify.node.shared.state import NodeState
from raftify.storage.interface import StableStorage

#: A series is short if its next undo ends within these seconds after its second failure.
_SHORT_SECONDS: Final = 0.25
#: A trial ends after these seconds. It hangs if one of its batches needs as long.
_TRIAL_SECONDS: Final = 1.0
#: These seconds after the first trial, a failure discards the rest of the backlog.
_LONG_SECONDS: Final = 1.5
#: The most entries that one batch of a trial reads.
_TRIAL_ENTRIES: Final = 1024
#: One rejection discards at most this many entries, so that it fits into the smallest message.
_MAX_DISCARDED: Final = 100_000


class Series:
    """Decides how the applier of a leader handles the failures after the first one."""

    def __init__(
        self, state: NodeState, storage: StableStorage, runner: StateMachineRunner
    ) -> None:
        self._condition = state.condition
        self._storage = storage
        self._runner = runner
        #: The index of the first rejection of the last series. It is the end of the backlog.
        self.end = 0
        #: The times of this process's first failure and first trial in that backlog.
        self._start = inf
        self._first_trial = inf

    def on_failed(self, index: int) -> None:
        """Begin a new series if the failed entry is in another backlog."""
        if index > self.end and (rejected := self._condition.open_rejections(index)):
            self.end = min(self._condition.rejected[each].rejection_index for each in rejected)
            self._start = _now()
            self._first_trial = inf

    def is_long(self, index: int, undo_seconds: float = 0.0) -> bool:
        """Return True if the entry is in a long series, and this node could reject it at once."""
        approvals = self._condition.approvals
        if not (approvals.approved < index < self.end and approvals.is_deciding):
            return False
        is_short = _now() + undo_seconds < self._start + _SHORT_SECONDS
        if is_short or not self._condition.open_rejections(index):
            return False
        return not approvals.open_terms(index, self._storage.term)

    async def entries_to_discard(self, index: int) -> Sequence[int]:
        """Return the later entries that are discarded with a failed one, which needs an undo."""
        if not self.is_long(index, self._runner.durations.expected_undo):
            return ()
        backlog = range(index + 1, self.end)[:_MAX_DISCARDED]
        self._first_trial = min(_now(), self._first_trial)
        if _now() > self._first_trial + _LONG_SECONDS:
            return backlog
        try:
            return await self._try(backlog)
        except TimeoutError:
            return backlog  # the next leader would otherwise hang in the same trial
        finally:
            self._runner.take_failures()
            self._condition.end_pause()  # an entry that cannot be decoded must not stop the undo

    async def _try(self, backlog: range) -> list[int]:
        """Return the entries that fail on the dirty state. Raise TimeoutError if `apply` hangs."""
        runner = self._runner
        found: list[int] = []
        index = backlog.start
        deadline = _now() + _TRIAL_SECONDS
        # For example, `batch` raises on that state, or a snapshot has replaced the log.
        with suppress(StateMachineError, StorageError):
            while index in backlog and _now() < deadline and not self._condition.pause:
                end = min(backlog.stop, index + _TRIAL_ENTRIES)
                entries = self._storage.entries(index, end, BATCH_BYTES)
                payloads = payloads_of(entries)[: count_first_term(entries)]
                self._condition.remove_skipped(index, payloads)
                runner.pass_stamps(index - 1)
                runner.expect_stamps(stamps_in(entries))
                async with asyncio.timeout(_TRIAL_SECONDS):
                    index += await runner.try_entries(index, payloads, entries[0].term)
                for failure in runner.take_failures():
                    found.append(failure.index)
                    index = max(failure.index + 1, index)
                    drop_tracebacks(failure)  # they would keep the state that the undo replaces
                await asyncio.sleep(0)  # an `async def apply` may never wait
        return found


def _now() -> float:
    return asyncio.get_running_loop().time()
