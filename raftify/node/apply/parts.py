"""ApplyParts: creates the parts of this folder."""

from __future__ import annotations

from raftify.features.digests import DigestCheck
from raftify.features.failed_entries import FailedEntries, HandOver
from raftify.features.releases import Releases
from raftify.features.time import ClusterClock
from raftify.node.apply.applier import Applier, ApplierEvents
from raftify.node.apply.approvals import ApprovalExchange, ApprovalNotes, MixedReleases
from raftify.node.apply.reads import MachineReads
from raftify.node.apply.runner import StateMachineRunner
from raftify.node.members.transfer import LeaderTransfer
from raftify.node.shared.context import NodeContext
from raftify.node.snapshots.writer import SnapshotCalls
from raftify.state_machine import AbstractStateMachine


class ApplyParts:
    """Each part uses only the earlier ones. The applier reaches later ones through `events`."""

    def __init__(
        self,
        context: NodeContext,
        state_machine: AbstractStateMachine,
        clock: ClusterClock,
        transfer: LeaderTransfer,
        events: ApplierEvents,
    ) -> None:
        state = context.state
        executors = context.executors
        self.runner = StateMachineRunner(
            state_machine, executors, state.condition, state.release.schemas
        )
        # A new cluster begins with this release. Otherwise a snapshot replaces it.
        self.runner.use_release(state.release)
        self.snapshot_calls = SnapshotCalls(self.runner, executors.writer)
        self.applier = Applier(
            state, context.storage, self.runner, events, context.logger, context.latencies
        )
        self.reads = MachineReads(
            self.runner, executors, self.applier.on_changed_by_read, context.logger, clock
        )
        self.digests = DigestCheck(context, self.runner, self.reads)
        self.releases = Releases(context, clock)
        self.mixed_releases = MixedReleases(context)
        self.notes = ApprovalNotes(context, self.applier)
        self.exchange = ApprovalExchange(context, self.applier, self.notes, self.mixed_releases)
        self.hand_over = HandOver(context, transfer)
        self.failed_entries = FailedEntries(
            context, self.applier, self.releases, self.mixed_releases, self.hand_over
        )
