"""ApprovalExchange: connects `Approvals` with the messages, the core, the applier and the notes.

The commit index is not involved, because a membership change must not wait for a state machine.

Example: entries up to 9 are committed, and the leader has applied 7. Its appends and heartbeats
have `commit=9` and `approved=7`. The followers change their membership up to entry 9, and apply up
to entry 7. Each of their responses has the `Report` of its sender.

A former leader reports its term only when its last batch has ended. If it left before, a failed
entry of that term would pause the cluster. So a planned stop and a removal wait for that report.
After a transfer, the new leader also waits a moment for it. It checks an inherited entry only with
that report, so the calls behind a refused one would otherwise escape their checks.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from raftify.core.runs import count_entries
from raftify.core.types import INVALID_ID, Message, MessageType, Role
from raftify.errors import RaftifyError
from raftify.node.apply.applier import Applier
from raftify.node.apply.approval_notes import ApprovalNotes
from raftify.node.apply.mixed_releases import MixedReleases
from raftify.node.shared.approvals import Report
from raftify.node.shared.context import NodeContext

_APPEND: Final = MessageType.APPEND
_HEARTBEAT: Final = MessageType.HEARTBEAT
_VOTE: Final = MessageType.REQUEST_VOTE_RESPONSE
_TRANSFER: Final = MessageType.TIMEOUT_NOW
_RESPONSES: Final = frozenset({MessageType.APPEND_RESPONSE, MessageType.HEARTBEAT_RESPONSE})
#: The share of an election timeout for which a new leader waits for the report after a transfer.
_REPORT_WAIT: Final = 0.1


class ApprovalExchange:
    """Passes approvals to followers and reports to leaders, and gives the applier its limit."""

    def __init__(
        self, context: NodeContext, applier: Applier, notes: ApprovalNotes, mixed: MixedReleases
    ) -> None:
        self._context = context
        self._state = context.state
        self._raw = context.raw
        self._applier = applier
        self._condition = applier.condition
        self._approvals = applier.condition.approvals
        self._notes = notes
        self._mixed = mixed
        #: The term whose leader has last transferred its role to this node.
        self._transferred_term: int | None = None
        #: The last limit that the applier has got.
        self._limit = 0

    def on_message(self, message: Message) -> None:
        """Record what a message says about approvals. It is true also if its term is old."""
        if message.msg_type in _RESPONSES:
            if message.closed_terms or message.approved > self._approvals.approved:
                self._approvals.on_report(Report(message.approved, message.closed_terms))
                self._state.notify()
        elif message.msg_type is _VOTE:
            self.advance()  # it can begin a term as the leader, which the next message ends
        elif message.msg_type is _TRANSFER:
            self._transferred_term = message.term
        else:
            self._approvals.on_approval(message.approved)

    def add_approvals(self, messages: Iterable[Message], for_appends: int) -> None:
        """Write the approval into the appends and heartbeats among `messages`.

        Args:
            for_appends: the applied index that `CommitBroadcaster` has chosen for the appends.
        """
        for message in messages:
            # A late member gets an approval within the entries that it has, and applies meanwhile.
            if message.msg_type is _APPEND:
                index = min(for_appends, message.index + count_entries(message.entries))
            elif message.msg_type is _HEARTBEAT:
                index = min(self._state.applied, message.commit)
            else:
                continue
            message.approved = self._condition.last_whole(index)

    def add_reports(self, messages: Iterable[Message]) -> None:
        """Write this node's knowledge into the responses among `messages`."""
        report = self._approvals.report(self._applier.busy_until)
        for message in messages:
            if message.msg_type in _RESPONSES:
                message.approved, message.closed_terms = report
                message.mixed_until = self._mixed.last_index

    def advance(self, *, is_writing: bool = False) -> None:
        """Pass the state of the core to `Approvals`, and its limit to the applier.

        Args:
            is_writing: this follower has just begun to write new entries. The limit then rises only
                at the next call, because `apply` would hold the GIL and delay the response.
        """
        raw = self._raw
        approvals = self._approvals
        state = self._state
        term = raw.term
        processed = state.conf_applied_index
        led_term = approvals.led_term
        has_role = raw.role is Role.LEADER
        was_deciding = approvals.is_deciding and led_term == term
        is_leader = has_role and (was_deciding or self._can_begin(term, processed))
        approvals.on_progress(term, processed, is_leader=is_leader, was_elected=has_role)
        if approvals.led_term != led_term:
            self._notes.on_term()
        self._limit = min(approvals.limit, self._limit) if is_writing else approvals.limit
        self._applier.apply_up_to(self._limit)

    def _can_begin(self, term: int, processed: int) -> bool:
        """Return True if the leader of `term` may begin to apply entries that are not approved."""
        if not self._raw.match_term(processed, term):
            return False
        if self._transferred_term != term - 1 or self._approvals.is_closed(term - 1):
            return True
        waited = asyncio.get_running_loop().time() - self._context.activity.leader_since
        return waited > _REPORT_WAIT * self._context.config.election_timeout

    async def wait_for_reports(self, timeout: float) -> None:
        """Wait until this leader could reject each inherited entry. Ignore a failure."""
        approvals = self._approvals
        term_at = self._context.storage.term

        def has_reports() -> bool:
            return approvals.is_deciding and not approvals.open_terms(
                approvals.approved + 1, term_at
            )

        with suppress(RaftifyError):
            await self._state.wait_until(
                lambda: has_reports() or not self._state.is_leader,
                timeout=timeout,
                what="the report of the former leader",
            )

    async def wait_until_reported(self) -> None:
        """Wait until the leader needs no report of this node. Ignore a failure."""
        approvals = self._approvals
        state = self._state
        config = self._context.config

        def is_needed() -> bool:
            is_following = state.leader_id not in (INVALID_ID, state.node_id)
            is_decided = self._raw.match_term(approvals.approved, self._raw.term)
            return is_following and bool(approvals.report().closed_terms) and not is_decided

        with suppress(RaftifyError):
            await state.wait_until(
                lambda: not is_needed() or self._applier.busy_until <= approvals.approved,
                timeout=config.shutdown_timeout,
                what="the last batch",
            )
            # No message confirms a report, but this time is sufficient for several heartbeats.
            await state.wait_until(
                lambda: not is_needed(), timeout=config.election_timeout, what="an approval"
            )
