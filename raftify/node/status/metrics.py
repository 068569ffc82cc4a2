"""The metrics and the health checks of a node. They do not wait for the core.

`MetricsCollector` reads the values of this moment. It keeps no history and exports nothing;
`monitoring/prometheus.py` is the exporter. `Readiness` answers the health checks.

A load balancer or a rollout asks three questions, and each includes the earlier ones. The result of
each check is the reason for its failure, or "" if it passes.

- `alive` passes until the node has stopped or failed, also while it starts.
- `leader` passes if the node runs and has had a Raft message of its leader within two election
  timeouts. So followers pass, too. The leader itself needs such messages of a quorum.
- `caught_up` passes if the state is nearly up to date. The node cannot know this alone.

Example: the leader has committed entry 9,000, and node 3 waits for a snapshot, with a log that ends
at entry 7. Heartbeats limit its commit index to its own log, so node 3 has applied all entries that
it knows to be committed. It would consider itself up to date.

So from the first `check` or `read` of the running node on, a task obtains the leader's commit index
(a read index) about once in each election timeout, and waits until the node has applied it. That is
a *confirmation*. The node has caught up if its last confirmation began at most five election
timeouts ago, and it is a member that has finished joining. The limit is a time and no number of
entries, because a follower under load is always some entries behind. If `leader` passes, `check`
waits up to 0.5 s for a missing confirmation; `read` does not wait.

Invariants:

- `alive` does not depend on other nodes, because a restart of this node cannot restore a majority.
- A node that replaces an earlier id of its machine has not caught up before the voters have
  stopped counting that id (`NodeState.has_joined`). So a rollout can then stop the next node.
- No problem of the state machine fails `caught_up`, because a correction must reach each member.
- `Readiness` requests no read index before the first `check` or `read`.
- If the leader refuses the read with Overloaded, the commit index in its report is used, which no
  quorum has confirmed. Otherwise an overload would make all nodes unready.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import replace
from types import MappingProxyType
from typing import Final

from raftify.errors import Overloaded, RaftifyError
from raftify.node.members.leader_calls import LeaderClient
from raftify.node.shared.context import NodeContext
from raftify.node.shared.queue import first_of_quorum
from raftify.node.status.problems import HealthMonitor
from raftify.settings.peers import label_of
from raftify.transport.connection.tls import days_left
from raftify.transport.interface import Health, NodeApi
from raftify.wire.report import Metrics, PeerMetrics, RunningState

#: Election timeouts without a message after which the leader, or its quorum, counts as lost.
_MAX_SILENCE: Final = 2
#: Election timeouts by which the state of a ready node can be out of date.
_MAX_LAG: Final = 5
#: Seconds for which a check waits for a confirmation. Kubernetes allows one second by default.
_PATIENCE: Final = 0.5


class MetricsCollector:
    """Reads the metrics of a node, also after the node has stopped.

    `read` returns a `Metrics` record of this moment: the role, the term, the indexes and the
    membership. It also has the problems that `HealthMonitor` found at its last check. Only a leader
    adds the progress of each peer, and the time since its last contact with a quorum; `Readiness`
    uses that time, too. After the stop, the indexes of the log keep the values of the last `read`
    before it, because the storage is closed. A stopped node reports no problems.
    """

    def __init__(self, context: NodeContext, monitor: HealthMonitor) -> None:
        self._monitor = monitor
        self._context = context
        self._state = context.state
        self._raw = context.raw
        #: The latest indexes. A closed storage cannot be read anymore.
        self._last_index = self._snapshot = self._compacted_index = 0

    def read(self) -> Metrics:
        """Return the current metrics."""
        state, raw = self._state, self._raw
        if not state.has_ended():
            self._last_index = raw.last_index
            self._snapshot = self._context.storage.latest_snapshot().metadata.index
            self._compacted_index = self._context.storage.first_index() - 1
        is_leader = state.is_leader
        now = state.now()
        problems = () if state.has_ended() else self._monitor.problems.items()
        return Metrics(
            node_id=state.node_id,
            cluster_id=state.identity.cluster_id,
            running_state=state.running,
            term=raw.term,
            vote=raw.vote,
            role=state.role,
            leader_id=state.leader_id,
            last_index=self._last_index,
            committed=max(state.committed, raw.committed),
            applied=state.applied,
            snapshot=self._snapshot,
            compacted_index=self._compacted_index,
            membership=state.membership,
            peers=MappingProxyType(self._peers(now) if is_leader else {}),
            last_quorum_contact_seconds=self.last_quorum_contact(now) if is_leader else None,
            failure=str(state.failure) if state.failure is not None else "",
            certificate_days_left=days_left(self._context.config.tls),
            problems=tuple(replace(problem, seconds=now - start) for problem, start in problems),
        )

    def _peers(self, now: float) -> dict[int, PeerMetrics]:
        return {
            node_id: PeerMetrics(
                node_id,
                progress.matched,
                progress.next_idx,
                progress.state,
                self._context.activity.last_contact_seconds(node_id, now),
                progress.recent_active,
                progress.paused,
                progress.inflight,
                progress.pending_snapshot,
            )
            for node_id, progress in self._raw.status().progress.items()
            if node_id != self._state.node_id
        }

    def last_quorum_contact(self, now: float) -> float | None:
        """On the leader, return the seconds within which a quorum has sent messages to it.

        A joint configuration needs a majority of both sets of voters. The result is None if no
        quorum has sent messages since this node became the leader.
        """
        state, activity = self._state, self._context.activity
        ages = {i: activity.last_contact_as_leader(i, now) for i in state.membership.member_ids()}
        known = [(age, node_id) for node_id, age in ages.items() if age is not None]
        return first_of_quorum(self._raw, sorted([(0.0, state.node_id), *known]))


class Readiness:
    """Answers the health checks, and runs the task that obtains the confirmations."""

    def __init__(
        self,
        context: NodeContext,
        leader: LeaderClient,
        metrics: MetricsCollector,
    ) -> None:
        self._context = context
        self._state = context.state
        self._leader = leader
        self._metrics = metrics
        self._max_silence = _MAX_SILENCE * context.config.election_timeout
        self._max_lag = _MAX_LAG * context.config.election_timeout
        #: This node has applied all entries that were committed before this time.
        self._confirmed_at = float("-inf")
        self._task: asyncio.Task[None] | None = None

    async def check(self) -> Health:
        """Like `read`, but a node with a leader waits a moment for a missing confirmation."""
        if not self.read().leader:
            with suppress(RaftifyError):
                await self._state.wait_until(self._is_confirmed, timeout=_PATIENCE, what="a read")
        return self.read()

    def read(self) -> Health:
        """Return the current results. Call it on the event loop if the node is running."""
        state = self._state
        if state.running is not RunningState.RUNNING:
            reason = "the node has failed" if state.failure else f"the node is {state.running}"
            return Health(reason if state.has_ended() else "", reason, reason)
        if self._task is None:
            self._task = asyncio.create_task(self._run(), name="raftify-readiness")
            self._context.background.add(self._task, "check the readiness")
        if reason := self._leader_problem():
            return Health("", reason, "the node needs a leader")
        if not state.has_joined():
            return Health("", "", "the node is joining or leaving the cluster")
        if not self._is_confirmed():
            return Health("", "", f"the node is behind the leader, at entry {state.applied}")
        return Health("", "", "")

    def close(self) -> None:
        if self._task is not None:
            self._task.cancel()

    def _is_confirmed(self) -> bool:
        return asyncio.get_running_loop().time() - self._confirmed_at <= self._max_lag

    def _leader_problem(self) -> str:
        """Return why the check `leader` fails, or ""."""
        state, now = self._state, asyncio.get_running_loop().time()
        if not state.leader_id:
            return f"the node waits for {state.start.waiting_for or 'an election'}"
        # A known leader is not sufficient. A learner keeps the id of a lost leader, and a leader
        # notices the loss of its quorum only at its next check.
        if state.is_leader:
            other, silence = "a majority", self._metrics.last_quorum_contact(now)
        else:
            other = f"leader {label_of(state.membership, state.leader_id)}"
            silence = self._context.activity.last_contact_seconds(state.leader_id, now)
        if silence is None or silence > self._max_silence:
            return f"the node has no contact with {other}"
        return ""

    async def _run(self) -> None:
        """Obtain confirmations while the node runs."""
        while self._state.running is RunningState.RUNNING:
            start = asyncio.get_running_loop().time()
            try:
                index = await self._leader.call(
                    _commit_index, timeout=self._max_silence, what="the health check"
                )
                await self._state.wait_for_applied(index, timeout=self._max_lag)
            except RaftifyError:
                await asyncio.sleep(self._context.config.tick_interval)
            else:
                self._confirmed_at = start
                self._state.notify()
                await asyncio.sleep(self._context.config.election_timeout)


async def _commit_index(leader: NodeApi, timeout: float) -> int:
    """Return a read index, or the unconfirmed commit index of a leader with too many reads."""
    with suppress(Overloaded):  # an overload must not make all nodes unready together
        return await leader.read_index(timeout=timeout)
    return (await leader.inspect(timeout=timeout)).committed
