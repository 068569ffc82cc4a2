"""ApprovalExchange: connects `Approvals` with the messages, the core, the applier and the notes.

The commit index is not involved, because a membership change must not wait for a state machine.

Example: entries up to 9 are committed, and the leader has applied 7. Its appends and heartbeats
have `commit=9` and `approved=7`. The followers change their membership up to entry 9, and apply up
to entry 7. Each of their responses has the `Report` of its sender.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from raftify.core.types import Message, MessageType, Role
from raftify.node.apply.applier import Applier
from raftify.node.apply.approval_notes import ApprovalNotes
from raftify.node.apply.approvals import Report
from raftify.node.apply.mixed_releases import MixedReleases
from raftify.node.shared.context import NodeContext

_APPEND: Final = MessageType.APPEND
_HEARTBEAT: Final = MessageType.HEARTBEAT
_RESPONSES: Final = frozenset({MessageType.APPEND_RESPONSE, MessageType.HEARTBEAT_RESPONSE})


class ApprovalExchange:
    """Passes approvals to followers and reports to leaders, and gives the applier its limit."""

    def __init__(
        self, context: NodeContext, applier: Applier, notes: ApprovalNotes, mixed: MixedReleases
    ) -> None:
        self._state = context.state
        self._raw = context.raw
        self._applier = applier
        self._condition = applier.condition
        self._approvals = applier.condition.approvals
        self._notes = notes
        self._mixed = mixed

    def on_message(self, message: Message) -> None:
        """Record what a message says about approvals. It is true also if its term is old."""
        if message.msg_type not in _RESPONSES:
            self._approvals.on_approval(message.approved)
        elif message.closed_terms or message.approved > self._approvals.approved:
            self._approvals.on_report(Report(message.approved, message.closed_terms))

    def add_approvals(self, messages: Iterable[Message]) -> None:
        """Write the approval into the appends and heartbeats among `messages`."""
        applied = self._state.applied
        for message in messages:
            # A late member gets an approval within the entries that it has, and applies meanwhile.
            if message.msg_type is _APPEND:
                index = min(applied, message.index + len(message.entries))
            elif message.msg_type is _HEARTBEAT:
                index = min(applied, message.commit)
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

    def advance(self) -> None:
        """Pass the state of the core to `Approvals`, and its limit to the applier."""
        raw, approvals, state = self._raw, self._approvals, self._state
        term, processed, led_term = raw.term, state.conf_applied_index, approvals.led_term
        has_role = raw.role is Role.LEADER
        was_deciding = approvals.is_deciding and led_term == term
        is_leader = has_role and (was_deciding or raw.match_term(processed, term))
        approvals.on_progress(term, processed, is_leader=is_leader, was_elected=has_role)
        if approvals.led_term != led_term:
            self._notes.on_term()
        committed = raw.committed
        state.applicable = committed if has_role else min(committed, approvals.approved)
        self._applier.apply_up_to(approvals.limit)
