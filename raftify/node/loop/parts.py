"""LoopParts: creates the parts of this folder."""

from __future__ import annotations

from collections.abc import Callable

from raftify.core.raw_node import RawNode
from raftify.core.types import Message
from raftify.features.quota import StorageQuota
from raftify.features.time import ClusterClock
from raftify.node.apply.parts import ApplyParts
from raftify.node.loop.conf_changes import ConfChangeApplier
from raftify.node.loop.log_writer import LogWriter, SlowDisks, WriteBehindLog
from raftify.node.loop.pacing import CatchUpPacer, CommitBroadcaster
from raftify.node.loop.proposals import RequestQueue
from raftify.node.loop.ready_loop import Leadership, ReadyLoop
from raftify.node.loop.recent_calls import OnResults, RecentCalls
from raftify.node.shared.context import NodeContext


class LoopParts:
    """Only these parts get the `RawNode` itself; see `RawNodeView`."""

    def __init__(
        self,
        context: NodeContext,
        raw: RawNode,
        log: WriteBehindLog,
        *,
        apply: ApplyParts,
        quota: StorageQuota,
        clock: ClusterClock,
        on_results: OnResults,
        on_probe: Callable[[Message], None],
        offer_snapshot: Callable[..., bool],
    ) -> None:
        def on_persisted(number: int) -> None:
            quota.on_persisted(number)
            context.queue.put_persisted(number)

        state = context.state
        self.calls = RecentCalls(state.condition, on_results)
        self.broadcaster = CommitBroadcaster(context)
        self.requests = RequestQueue(
            context,
            raw,
            quota,
            self.calls,
            self.broadcaster,
            apply.releases,
            clock,
            apply.applier.decoded,
        )
        self.writer = LogWriter(
            context.storage, context.executors.storage, on_persisted, context.latencies
        )
        self.conf_changes = ConfChangeApplier(
            raw, state.membership, apply.failed_entries.on_rejected, context.logger
        )
        self.leadership = Leadership(context, self.requests, self.conf_changes)
        self.ready_loop = ReadyLoop(
            context,
            raw,
            log=log,
            writer=self.writer,
            apply=apply,
            conf_changes=self.conf_changes,
            requests=self.requests,
            leadership=self.leadership,
            quota=quota,
            pacer=CatchUpPacer(context, raw),
            slow_disks=SlowDisks(context, self.writer),
            broadcaster=self.broadcaster,
            clock=clock,
            on_probe=on_probe,
            offer_snapshot=offer_snapshot,
        )
