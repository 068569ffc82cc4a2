"""FailedEntries: the members agree on an entry for which `apply` raised ReplicaFailure."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from contextlib import suppress
from typing import Final

from raftify.concurrency.tasks import Deadline
from raftify.core.types import Entry, Role
from raftify.errors import (
    ConfChangeRejected,
    DeadlineExceeded,
    RaftifyError,
    SnapshotTemporarilyUnavailable,
    StateMachineError,
)
from raftify.raft.node.apply.applier import Applier
from raftify.raft.node.apply.runner import StateMachineRunner
from raftify.raft.node.leader.leader_client import LeaderClient
from raftify.raft.node.leader.leader_transfer import LeaderTransfer
from raftify.raft.node.shared.context import NodeContext
from raftify.raft.wire.records import EntryStatus, SkipEntry, encode_command

#: Seconds for the answer of a member, and between two attempts.
_TIMEOUT: Final = 2.0
_INTERVAL: Final = 0.5
#: Seconds between two log lines about an undecided entry.
_LOG_INTERVAL: Final = 60.0


class FailedEntries:
    """Decides whether a failed entry takes effect (decision 29).

    If a voter has applied the entry, that voter becomes leader, and the failed members
    install its snapshot. Otherwise the leader appends `SkipEntry`, and each member builds its state
    again without the entry.

    Invariants: an entry is skipped only if no leader has applied it, so no caller has its result.
    A saved snapshot never contains the effect of an entry that is skipped.
    """

    def __init__(
        self,
        context: NodeContext,
        runner: StateMachineRunner,
        applier: Applier,
        members: LeaderClient,
        transfer: LeaderTransfer,
    ) -> None:
        self._context = context
        self._state = context.state
        self._raw = context.raw
        self._runner = runner
        self._applier = applier
        self._members = members
        self._transfer = transfer
        #: The term and the entry of the last `SkipEntry` that this node has proposed.
        self._proposed = (0, 0)
        self._next_log = 0.0

    async def status(self, index: int, *, timeout: float) -> EntryStatus:
        """See `NodeApi.entry_status`."""
        state, runner = self._state, self._runner
        await state.wait_until(
            # A leader that an earlier entry blocks can still apply and acknowledge this one.
            lambda: (
                state.applied >= index
                or (runner.is_blocked and (runner.failed_index == index or not state.is_leader))
            ),
            timeout=timeout,
            what=f"applying entry {index}",
        )
        is_applied = state.applied >= index
        skips = [*runner.sessions.skipped.values(), *(at for at, _ in runner.skips.values())]
        return EntryStatus(
            is_applied=is_applied,
            is_blocked=runner.is_blocked,
            is_replay=index <= runner.start_index,
            is_final=is_applied and self._knows_all_skips(),
            last_skip=max(skips, default=0),
        )

    async def confirm_snapshot(self, index: int, skipped: Collection[int]) -> bool:
        """Return True if the state at `index`, which lacks the entries `skipped`, stays valid.

        Raises:
            SnapshotTemporarilyUnavailable: no leader has applied the entries in time.
        """
        state = self._state
        deadline = Deadline(self._context.config.proposal_timeout)
        while deadline.remaining():
            status = await self._ask(state.leader_id, index)
            if status and status.is_final and state.conf_applied_index >= status.last_skip:
                return not self._runner.first_missed_skip(index, skipped)
            await asyncio.sleep(_INTERVAL)
        raise SnapshotTemporarilyUnavailable(f"no leader has confirmed the state at index {index}")

    async def resolve(self, index: int) -> None:
        """Make one attempt to get a `SkipEntry` for entry `index`, or a later snapshot.

        Raises:
            StateMachineError: this node leads, and the entry can be neither applied nor skipped.
        """
        state, skips, put_call = self._state, self._runner.skips, self._context.queue.put_call
        state.notify()  # other members may be waiting for the status
        if state.is_leader:
            # Requests for snapshots stop the replication, which a `SkipEntry` needs.
            put_call(self._raw.cancel_snapshot_requests)
            await self._decide(index)
        elif status := await self._ask(state.leader_id, index):
            if status.is_blocked:
                put_call(self._raw.cancel_snapshot_requests)
            elif status.is_final and state.conf_applied_index >= status.last_skip:
                put_call(lambda: self._request_snapshot(index))
        with suppress(DeadlineExceeded):
            await state.wait_until(
                lambda: index in skips or self._applier.expects_snapshot,
                timeout=_INTERVAL,
                what="a decision",
            )

    def _request_snapshot(self, index: int) -> None:
        runner = self._runner
        if runner.is_blocked and index not in runner.skips and not self._applier.expects_snapshot:
            self._raw.request_snapshot()

    async def _ask(self, node_id: int, index: int) -> EntryStatus | None:
        with suppress(RaftifyError):
            async with self._members.connect(node_id) as member:
                return await member.entry_status(index, timeout=_TIMEOUT)
        return None

    # -- on the leader ----------------------------------------------------------------------

    async def check_removal(self, remaining: set[int], deadline: Deadline) -> None:
        """Wait until one of the `remaining` voters has applied the entries that are committed.

        Raises:
            ConfChangeRejected: not before `deadline`. The removal could lose a write.
        """
        state, index = self._state, self._state.committed
        if (
            not self._runner.can_skip
            or not remaining
            or remaining >= {*state.membership.conf_state.voters}
        ):
            return
        while state.is_leader and not (state.node_id in remaining and state.applied >= index):
            if any(
                s.is_applied for s in (await self._ask_active(sorted(remaining), index)).values()
            ):
                return
            if deadline.remaining() < _INTERVAL:
                raise ConfChangeRejected(
                    f"none of the remaining voters has applied entry {index}: see their logs"
                )
            await asyncio.sleep(_INTERVAL)

    async def decide_before_shutdown(self, stop_requests: Callable[[], None]) -> None:
        """Apply or skip the whole log. After a restart, this leader could not skip its entries."""
        state, raw = self._state, self._raw
        if self._runner.can_skip:
            stop_requests()
            with suppress(RaftifyError):
                await state.wait_until(
                    lambda: not state.is_leader or state.applied >= raw.last_index,
                    timeout=self._context.config.shutdown_timeout,
                    what="applying the log",
                )

    async def _ask_active(self, voters: list[int], index: int) -> dict[int, EntryStatus]:
        active = [i for i in voters if not self._context.activity.is_inactive(i)]
        answers = await asyncio.gather(*(self._ask(i, index) for i in active))
        return {i: status for i, status in zip(active, answers, strict=True) if status}

    def _knows_all_skips(self) -> bool:
        """Return True if this node leads, and has processed the entries of earlier leaders."""
        raw = self._raw
        return raw.role is Role.LEADER and raw.match_term(self._state.conf_applied_index, raw.term)

    async def _decide(self, index: int) -> None:
        raw, conf = self._raw, self._state.membership.conf_state
        term = raw.term
        if not self._knows_all_skips() or self._proposed == (term, index):
            return
        is_own = raw.match_term(index, term)
        voters = sorted({*conf.voters, *conf.voters_outgoing})
        found = await self._ask_active(voters, index)
        if applied := {i for i, status in found.items() if status.is_applied}:
            await self._transfer.transfer_to_best(among=applied)
            return
        # An entry of this term has had no other leader. An older one may have succeeded on a voter
        # that is absent now, or that was restarted or removed since.
        absent = [i for i in voters if i not in found]
        was_changed = self._state.membership.index > index or any(
            s.is_replay for s in found.values()
        )
        if is_own or index <= self._context.config.skip_failed_entries_until:
            may_skip = len(found) > len(absent)
        else:
            may_skip = not absent and not was_changed
        reason = self._runner.failure_reason
        if may_skip:
            self._context.queue.put_call(lambda: self._propose(SkipEntry(index, reason), term))
            return
        remedy = (
            "To skip such entries and accept their loss, start the nodes once with "
            f"Config(skip_failed_entries_until={raw.last_index})"
        )
        if not absent:
            raise StateMachineError(
                f"no voter can apply entry {index}: {reason}. It is not skipped, because it may "
                "have been acknowledged before a restart or a membership change. Correct the "
                f"cause, and start this node again with its data. {remedy}",
                index=index,
            )
        if (now := asyncio.get_running_loop().time()) >= self._next_log:
            self._next_log = now + _LOG_INTERVAL
            self._context.logger.error(
                "no reachable voter can apply entry %d (%s). It is not skipped, because the nodes "
                "%s may have applied and acknowledged it: start them. %s",
                index, reason, absent, remedy,
            )  # fmt: skip

    def _propose(self, skip: SkipEntry, term: int) -> None:
        if self._raw.term == term and self._knows_all_skips():
            self._raw.propose_batch([Entry(context=encode_command(skip))])
            self._proposed = (term, skip.index)
