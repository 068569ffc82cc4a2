"""SnapshotParts: creates the parts of this folder."""

from __future__ import annotations

from raftify.node.apply.parts import ApplyParts
from raftify.node.leader.calls import LeaderClient
from raftify.node.leader.transfer import LeaderTransfer
from raftify.node.loop.quota import StorageQuota
from raftify.node.shared.context import NodeContext
from raftify.node.snapshots.at_stop import StopSnapshot
from raftify.node.snapshots.backups import BackupSource
from raftify.node.snapshots.compaction import LogCompaction
from raftify.node.snapshots.copies import StateCopies
from raftify.node.snapshots.manager import SnapshotManager
from raftify.node.snapshots.schedule import SnapshotSchedule
from raftify.node.snapshots.turns import SnapshotTurns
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
