"""SnapshotParts: creates the parts of this folder."""

from __future__ import annotations

from raftify.features.backups import BackupSource
from raftify.features.quota import StorageQuota
from raftify.features.snapshot_turns import SnapshotTurns
from raftify.features.state_copies import StateCopies
from raftify.features.stop_snapshot import StopSnapshot
from raftify.node.apply.parts import ApplyParts
from raftify.node.members.leader_calls import LeaderClient
from raftify.node.members.transfer import LeaderTransfer
from raftify.node.shared.context import NodeContext
from raftify.node.snapshots.compaction import LogCompaction
from raftify.node.snapshots.manager import SnapshotManager, SnapshotSchedule
from raftify.node.snapshots.writer import SnapshotWriter


class SnapshotParts:
    """Each part uses only the earlier ones."""

    def __init__(
        self,
        context: NodeContext,
        apply: ApplyParts,
        quota: StorageQuota,
        leader: LeaderClient,
        transfer: LeaderTransfer,
    ) -> None:
        runner = apply.runner
        self.turns = SnapshotTurns(context, runner, leader, transfer)
        writer = SnapshotWriter(context, apply.snapshot_calls, quota, self.turns)
        self.compaction = LogCompaction(context, quota)
        self.schedule = SnapshotSchedule(context, runner, self.compaction, self.turns)
        self.manager = SnapshotManager(
            context, runner, quota, writer, self.schedule, self.compaction
        )
        self.at_stop = StopSnapshot(context, apply, writer, self.manager, quota)
        self.copies = StateCopies(context, apply, self.manager, self.turns, leader)
        self.backups = BackupSource(context, self.manager, self.compaction, leader)
