"""HealthMonitor: reports conditions that stop a running node or its cluster."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final

from raftify.core.types import INVALID_ID
from raftify.raft.node.apply.runner import StateMachineRunner
from raftify.raft.node.shared.context import NodeContext
from raftify.raft.node.shared.degradation import STUCK_SECONDS
from raftify.raft.peers import label_of
from raftify.raft.wire.report import DEGRADED, RunningState, is_problem_of_node

#: Seconds between two checks.
_CHECK_INTERVAL: Final = 1.0
#: A condition is a problem if it lasts this many election timeouts. An election takes one or two.
_ELECTION_TIMEOUTS: Final = 5
#: Seconds after which a disk write is reported.
_SLOW_CALL: Final = 10.0
#: The log has the innermost frames of a stuck call, and the first bytes of its query.
_STACK_FRAMES: Final = 12
_QUERY_BYTES: Final = 32
#: Seconds for which a blocked event loop is reported.
_KEEP_SECONDS: Final = 60.0
#: Seconds without a delay of the event loop after which the next one is a new problem.
_FORGET_SECONDS: Final = 3600.0
#: Seconds without a degradation after which its end is logged. It often returns before that.
_QUIET_SECONDS: Final = 30.0
#: Seconds until an unchanged problem is logged again, and the factor for the next time.
_REPEAT_SECONDS: Final = 60.0
_REPEAT_FACTOR: Final = 10


@dataclass(slots=True)
class _Report:
    """When a problem is logged again."""

    next_time: float
    interval: float
    last_seen: float = 0.0


class HealthMonitor:
    """Finds problems, and logs each one once and later rarely. `NodeState.problems` has all.

    `disk_stalled_for(now)` returns the seconds since the start of the current log write.
    """

    def __init__(
        self,
        context: NodeContext,
        runner: StateMachineRunner,
        disk_stalled_for: Callable[[float], float],
        quota_problem: Callable[[], str],
    ) -> None:
        config = context.config
        self._state = context.state
        self._activity = context.activity
        self._health = context.health
        self._logger = context.logger
        self._runner = runner
        self._disk_stalled_for = disk_stalled_for
        self._quota_problem = quota_problem
        self._tick_interval = config.tick_interval
        self._limit = _ELECTION_TIMEOUTS * config.election_timeout
        self._max_delay = config.election_timeout / 2
        self._last_tick = self._next_check = 0.0
        #: When this node last had a leader, and when another node was last its leader.
        self._last_leader = self._last_other_leader = 0.0
        #: When this node first expected a contact with each member.
        self._known_since: dict[int, float] = {}
        #: The last delay of the event loop in seconds, and when it ended.
        self._delay, self._delay_end = 0.0, float("-inf")
        self._logged_delay = 0.0
        self._reports: dict[str, _Report] = {}
        #: The start of the last call of the state machine whose stack was logged.
        self._logged_call: float | None = None

    def without_leader_seconds(self, now: float) -> float | None:
        return None if self._state.leader_id else now - (self._last_leader or now)

    @property
    def is_diverged(self) -> bool:
        return self._runner.condition.is_wrong

    def on_tick(self) -> None:
        state, now = self._state, asyncio.get_running_loop().time()
        delay = now - (self._last_tick or now) - self._tick_interval
        if delay > self._max_delay:
            # A busy machine has many delays. Only a much longer one is logged immediately.
            if delay > 2 * self._logged_delay or now - self._delay_end > _FORGET_SECONDS:
                self._logged_delay = delay
                self._reports.pop("event loop", None)
            self._delay, self._delay_end = delay, now
        is_running = state.running is RunningState.RUNNING
        if state.leader_id or not is_running:
            self._last_leader = now
        if state.leader_id not in (INVALID_ID, state.node_id) or not is_running:
            self._last_other_leader = now
        self._last_tick = now
        if now >= self._next_check:
            self._next_check = now + _CHECK_INTERVAL
            state.problems = self._find(now)
            self._log({kind: text for kind, (text, _) in state.problems.items()}, now)
            self._log_stuck_call(now)

    def add_problems_of_state(self) -> None:
        """Add new problems of the state machine now. A rollout must not pass before the check."""
        now = self._state.loop.time() if self._state.loop else 0.0
        for kind, text in self._problems_of_state().items():
            self._state.problems.setdefault(kind, (text, now))

    def _log_stuck_call(self, now: float) -> None:
        """Log the stack of a call once. Clients can read `problems`, so it is not part of them."""
        state, call = self._state, self._runner.running
        if call is None or call.start == self._logged_call:
            return
        is_degraded = any(d[:2] == (state.node_id, "state machine") for d in self._health.degraded)
        if now - call.start <= (_CHECK_INTERVAL if is_degraded else STUCK_SECONDS):
            return
        self._logged_call, what = call.start, f"`{call.name}`"
        if call.name == "apply":
            what += f" of entry {max(self._runner.state_machine.entry_index, state.applied + 1)}"
        elif (query := call.query) is not None:
            what += f" of {len(query)} bytes that begin with {query[:_QUERY_BYTES]!r}"
        stack = "; called from ".join(
            f"{frame.f_code.co_filename}, line {frame.f_lineno}, in {frame.f_code.co_name}"
            for frame in call.stack()[:_STACK_FRAMES]
        )
        self._logger.warning(
            "%s: %s has run for %.1f s, and is at %s", state.label, what, now - call.start, stack
        )

    def _find(self, now: float) -> dict[str, tuple[str, float]]:
        """Return a description and the start of each current problem, by its kind."""
        state, found = self._state, {}
        if now - self._delay_end < _KEEP_SECONDS:
            found["event loop"] = (
                (
                    f"the event loop was blocked for {self._delay:.1f} s, and this node sent no "
                    "heartbeats meanwhile: the machine lacks CPU time or memory, the process was "
                    "paused, or the program made a blocking call without asyncio.to_thread"
                ),
                self._delay_end - self._delay,
            )
        name, seconds = self._runner.current_call(now)
        if self._runner.condition.is_wrong:
            found["state machine"] = (
                "the state has diverged, and the node waits for a leader's snapshot",
                self._first_seen("state machine", now),
            )
        elif seconds > STUCK_SECONDS:
            found["state machine"] = (
                (
                    f"`{name}` of the state machine has not returned for {seconds:.0f} s, and no "
                    "entry is applied meanwhile: look for a slow or blocking call in it"
                ),
                now - seconds,
            )
        for kind, text in self._problems_of_state().items():
            found[kind] = text, self._first_seen(kind, now)
        if (stalled := self._disk_stalled_for(now)) > _SLOW_CALL:
            found["disk"] = (
                f"a write to the log has not finished for {stalled:.0f} s: check the disk",
                now - stalled,
            )
        if problem := self._quota_problem():
            found["storage quota"] = problem, self._first_seen("storage quota", now)
        is_running = state.running is RunningState.RUNNING
        if is_running and state.membership.is_member(state.node_id):
            found |= self._problems_of_cluster(now)
        for each, start in self._health.degraded.items():
            if each.node_id == state.node_id:
                found["warning: " * each.is_warning + DEGRADED + each.kind] = each.text, start
        return found

    def _problems_of_state(self) -> dict[str, str]:
        found = {
            f"program's {kind}" if is_problem_of_node(kind) else kind: text
            for kind, text in self._runner.state_machine.problems.items()
        }
        if cause := self._runner.condition.lack_of_space:
            found["state machine"] = f"no entry is applied until there is disk space: {cause}"
        elif damage := self._runner.condition.damage:
            found["state machine"] = f"the state is wrong, and this node replaces it: {damage}"
        return found

    def _first_seen(self, kind: str, now: float) -> float:
        return self._state.problems.get(kind, ("", now))[1]

    def _problems_of_cluster(self, now: float) -> dict[str, tuple[str, float]]:
        state, found = self._state, dict[str, tuple[str, float]]()
        if not state.is_leader and now - self._last_leader <= self._limit:
            self._known_since = {}
            return found  # followers have no regular contact to each other
        peers = state.membership.peers
        self._known_since = {i: self._known_since.get(i, now) for i in peers}
        if not state.is_leader:
            return {"leader": (self._without_leader(now), self._last_leader)}
        for node_id in peers:
            contact = self._activity.last_contact_seconds(node_id, now)
            silent = now - max(self._last_other_leader, self._known_since[node_id])
            silent = silent if contact is None else min(silent, contact)
            if node_id != state.node_id and silent > self._limit:
                found[f"node {node_id}"] = (
                    f"{label_of(state.membership, node_id)} has not responded for {silent:.0f} s",
                    now - silent,
                )
        return found

    def _without_leader(self, now: float) -> str:
        """Describe what this node knows. It cannot tell whether the others have a leader."""
        state, conf = self._state, self._state.membership.conf_state
        text = f"this node has had no leader for {now - self._last_leader:.0f} s"
        voters = {*conf.voters, *conf.voters_outgoing}
        silent = [
            label_of(state.membership, i)
            for i in sorted(voters - {state.node_id})
            if not self._activity.has_contact_since(i, now - self._limit)
        ]
        if not silent or state.node_id not in voters:  # candidates send nothing to learners
            return f"{text}: run `raftify-cli status`"
        return (
            f"{text}, and no message from {' and '.join(silent)}: either this node is cut off, or "
            "the others are down. Run `raftify-cli status`"
        )

    def _log(self, found: Mapping[str, str], now: float) -> None:
        label = self._state.label
        for kind, text in found.items():
            report = self._reports.setdefault(kind, _Report(now, _REPEAT_SECONDS))
            report.last_seen = now
            if now >= report.next_time:
                report.next_time = now + report.interval
                report.interval *= _REPEAT_FACTOR
                self._logger.warning("%s", text if text.startswith(label) else f"{label}: {text}")
        for kind in self._reports.keys() - found.keys() - {"event loop"}:
            if DEGRADED in kind and now - self._reports[kind].last_seen < _QUIET_SECONDS:
                continue
            del self._reports[kind]
            subject = kind.removeprefix("warning: ")
            self._logger.info("%s: the problem with the %s has ended", label, subject)
