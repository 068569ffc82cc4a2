"""HealthParts: creates the parts of this folder, and gives them the values of the other parts."""

from __future__ import annotations

from collections.abc import Callable

from raftify.features.automatic_transfer import AutomaticTransfer
from raftify.features.probes import HealthProbes
from raftify.features.quota import StorageQuota
from raftify.features.time import ClusterClock
from raftify.node.apply.parts import ApplyParts
from raftify.node.loop.parts import LoopParts
from raftify.node.members.leader_calls import LeaderClient
from raftify.node.members.transfer import LeaderTransfer
from raftify.node.shared.context import NodeContext
from raftify.node.snapshots.parts import SnapshotParts
from raftify.node.status.metrics import MetricsCollector, Readiness
from raftify.node.status.problems import HealthMonitor
from raftify.node.status.report import NodeTimeline, node_report
from raftify.wire.report import NodeReport


class HealthParts:
    """Each part uses only the earlier ones. `cpu_clock` returns the CPU seconds of the process."""

    def __init__(
        self,
        context: NodeContext,
        *,
        apply: ApplyParts,
        loop: LoopParts,
        snapshots: SnapshotParts,
        quota: StorageQuota,
        clock: ClusterClock,
        leader: LeaderClient,
        transfer: LeaderTransfer,
        cpu_clock: Callable[[], float],
    ) -> None:
        self._context = context
        self._apply = apply
        self._loop = loop
        self._snapshots = snapshots
        self._quota = quota
        self.automatic_transfer = AutomaticTransfer(
            context, transfer, snapshots.turns.is_being_copied
        )
        self.monitor = HealthMonitor(context, apply, loop.writer, quota, clock)
        self.metrics = MetricsCollector(context, self.monitor)
        self.readiness = Readiness(context, leader, self.metrics)
        self.timeline = NodeTimeline(context)
        self.probes = HealthProbes(
            context,
            apply.runner,
            apply.reads,
            loop.writer,
            clock,
            lambda: snapshots.compaction.sizes.total,
            cpu_clock,
            self._can_serve,
        )

    def _can_serve(self) -> bool:
        """Return False while this node would soon give up a leadership that it received."""
        state = self._context.state
        is_leaving = state.stop.is_quitting or state.stop.pending_leave_calls
        is_hindered = is_leaving or self._snapshots.turns.is_busy or self._quota.problem()
        return not (state.condition.hindrance or state.condition.is_undoing or is_hindered)

    def report(self) -> NodeReport:
        """Return the report without log entries. The storage must be open."""
        self.monitor.add_problems_of_state()
        return node_report(
            self._context,
            apply=self._apply,
            loop=self._loop,
            snapshots=self._snapshots,
            quota=self._quota,
            metrics=self.metrics.read(),
            health=self.monitor,
            timeline=self.timeline,
        )
