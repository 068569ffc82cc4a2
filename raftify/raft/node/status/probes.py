"""HealthProbes: measures this node and its links, and exchanges the results (decision 43)."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from statistics import median_low
from typing import Final

from raftify.core.types import Message
from raftify.raft.node.apply.runner import StateMachineRunner
from raftify.raft.node.loop.log_writer import LogWriter
from raftify.raft.node.shared.context import NodeContext
from raftify.raft.node.shared.degradation import STUCK_SECONDS
from raftify.raft.wire.probe import Probe, decode_probe, encode_probe
from raftify.raft.wire.report import LinkHealth, MemberHealth, RunningState

#: A round lasts one election timeout. These are numbers of rounds.
_LOOP_ROUNDS: Final = 5
_LINK_ROUNDS: Final = 10
#: A probe is answered by the next one, so the usual time between two answers is up to two rounds.
_LATE_ROUNDS: Final = 2.5
#: A link is as slow as its slowest round trips of this number. An outage counts as half of it.
_SLOW_SAMPLES: Final = 4
#: The part of a core, or the entries per second, of a busy member. Other programs lower its part.
_BUSY_SHARE: Final = 0.25
_BUSY_RATE: Final = 1_000
#: Bytes of entries per second above which a probe can wait behind them, so it is not measured.
_BULK_RATE: Final = 4 << 20
#: These calls take long on healthy members. `SnapshotTurns` keeps them away from the leader.
_LONG_CALLS: Final = ("snapshot", "restore")


@dataclass(slots=True)
class _Link:
    """Times are those of this node's event loop."""

    probe: Probe
    received: float
    #: When the last answer arrived, and which probe of this node it has answered.
    answered: float
    echo: float = -1.0
    #: When the member was last seen to answer this node as its leader, so the link was not cut.
    followed: float = 0.0
    #: An outage counts as round trips of one round. `last` has only real ones.
    round_trips: deque[float] = field(default_factory=lambda: deque(maxlen=_LINK_ROUNDS))
    last: deque[float] = field(default_factory=lambda: deque(maxlen=_SLOW_SAMPLES))
    clock: float = 0.0
    #: A probe of the member was lost since the last answer.
    has_gap: bool = False

    def health(self, reconnects: int) -> LinkHealth:
        times = sorted(self.round_trips)
        slow = times[-min(_SLOW_SAMPLES, len(times))]
        return LinkHealth(min(self.last), slow, self.clock, reconnects)


class HealthProbes:
    """Sends a probe to each member in each round, and updates `NodeContext.health`.

    Probes wait neither for the disk nor for the state machine, unlike the responses of Raft.

    Args:
        applied_bytes: returns the total size of the applied entries.
        cpu_clock: returns the CPU seconds of this process.
        can_serve: returns False while this node would transfer a leadership that it gets.
    """

    def __init__(
        self,
        context: NodeContext,
        runner: StateMachineRunner,
        writer: LogWriter,
        applied_bytes: Callable[[], int],
        cpu_clock: Callable[[], float],
        can_serve: Callable[[], bool],
    ) -> None:
        self._context = context
        self._state = context.state
        self._runner = runner
        self._writer = writer
        self._applied_bytes = applied_bytes
        self._cpu_clock = cpu_clock
        self._can_serve = can_serve
        #: The commit index at the end of the last round.
        self._committed = 0
        self._tick_interval = context.config.tick_interval
        self._interval = context.config.election_timeout
        self._links: dict[int, _Link] = {}
        #: `Probe.sent` counts from this time.
        self._epoch = 0.0
        self._number = 0
        self._last_tick: float | None = None
        #: The start of this round, its ticks, and the counters at its start.
        self._start = 0.0
        self._ticks = 0
        self._cpu = 0.0
        self._bytes = 0
        #: For each of the last rounds, the mean delay of its ticks and `MemberHealth.is_busy`.
        self._rounds: deque[tuple[float, bool]] = deque(maxlen=_LOOP_ROUNDS)
        self._delays = 0.0
        self._index = 0
        self._is_bulk = False

    def on_delay(self, seconds: float) -> None:
        """Take the delay of a tick. The time between ticks would not show a constant delay."""
        self._delays += seconds

    def on_tick(self) -> None:
        now = asyncio.get_running_loop().time()
        if self._last_tick is None:
            self._epoch = self._start = self._last_tick = now
            self._cpu = self._cpu_clock()
        self._check_pause(now)
        self._last_tick = now
        self._ticks += 1
        if (seconds := now - self._start) < self._interval:
            return
        cpu, size = self._cpu_clock(), self._applied_bytes()
        entries = self._state.committed - self._index
        self._index = self._state.committed
        is_busy = cpu - self._cpu > _BUSY_SHARE * seconds or entries > _BUSY_RATE * seconds
        self._rounds.append((self._delays / self._ticks, is_busy))
        self._is_bulk = size - self._bytes > _BULK_RATE * seconds
        self._start = now
        self._ticks = 0
        self._delays = 0.0
        self._cpu = cpu
        self._bytes = size
        self._exchange(now)

    def _check_pause(self, now: float) -> None:
        """After a pause of this process, both ends start again. Its links were not the cause."""
        if self._last_tick is not None and now - max(self._last_tick, self._epoch) > self._interval:
            self._epoch = now
            self._links = {}
            self._context.activity.probing_since = None

    def _exchange(self, now: float) -> None:
        context, state = self._context, self._state
        known, own_id = state.membership, state.node_id
        self._links = {
            i: link
            for i, link in self._links.items()
            if i in known.peers and now - link.received < _LINK_ROUNDS * self._interval
        }
        oldest = now - _LATE_ROUNDS * self._interval
        for i, each in () if self._is_bulk else self._links.items():
            if state.is_leader and (progress := context.raw.progress(i)) and progress.recent_active:
                each.followed = now
            # The member runs, but our probes do not reach it. They may wait behind a large packet.
            if each.round_trips and each.answered < oldest and now - each.received < self._interval:
                each.round_trips.append(self._interval)
        own = self._measure(now)
        self._number += 1
        members = {
            i: each.probe.health for i, each in self._links.items() if each.received > oldest
        }
        context.health.update(members | {own_id: own}, known, now)
        if state.running is not RunningState.RUNNING or own_id not in known.peers:
            return
        context.activity.probing_since = context.activity.probing_since or now
        messages = []
        for node_id in sorted(known.peers.keys() - {own_id}):
            link = self._links.get(node_id)
            echo, held = (link.probe.sent, now - link.received) if link else (-1.0, 0.0)
            probe = Probe(self._number, now - self._epoch, context.wall_clock(), echo, held, own)
            messages.append(encode_probe(probe, own_id, node_id))
        context.transport.send(messages)

    def _measure(self, now: float) -> MemberHealth:
        state, reconnects = self._state, self._context.activity.reconnects
        name, seconds = self._runner.current_call(now)
        is_awaited = state.committed > state.applied or self._runner.waiting_reads
        is_stuck_leader = state.is_leader and seconds > STUCK_SECONDS
        is_blocking = is_awaited and (name not in _LONG_CALLS or is_stuck_leader)
        has_applied = state.applied >= self._committed
        self._committed = state.committed
        delay, is_busy = median_low(self._rounds)
        oldest = now - _LINK_ROUNDS * self._interval
        return MemberHealth(
            disk_seconds=self._writer.flush_seconds(now),
            is_single_flush=self._writer.is_single_flush(),
            loop_seconds=delay,
            is_busy=is_busy,
            blocked_seconds=seconds if is_blocking else 0.0,
            can_lead=has_applied and name != "restore" and self._can_serve(),
            priority=self._context.config.raft_config.priority,
            links={
                i: link.health(reconnects[i])
                for i, link in self._links.items()
                if link.round_trips and max(link.answered, link.followed) > oldest
            },
        )

    def receive(self, message: Message) -> None:
        """Take the probe of a member. Raises MalformedMessage."""
        node_id, probe = message.from_, decode_probe(message)
        if self._last_tick is None or node_id not in self._state.membership.peers:
            return
        now = asyncio.get_running_loop().time()
        self._check_pause(now)
        self._context.activity.last_probes[node_id] = now
        link = self._links.get(node_id)
        if link is not None and probe == link.probe:
            return  # a duplicate
        if link is None or probe.sent <= link.probe.sent:  # the member has restarted or paused
            link = self._links[node_id] = _Link(probe, now, now)
        link.has_gap |= probe.number > link.probe.number + 1
        link.probe, link.received = probe, now
        round_trip = now - self._epoch - probe.echo - probe.held
        if probe.echo < 0 or probe.echo == link.echo or round_trip < -self._tick_interval:
            return  # it answers no new probe, or one from before `_epoch`
        round_trip = max(round_trip, 0)
        is_outage = link.has_gap or now - link.answered > _LATE_ROUNDS * self._interval
        link.echo = probe.echo
        link.answered = now
        link.has_gap = False
        link.clock = probe.wall_clock + round_trip / 2 - self._context.wall_clock()
        self._context.activity.record_answer(node_id)
        link.last.append(round_trip)
        if link.round_trips and self._is_bulk:
            return
        if link.round_trips and is_outage:
            link.round_trips += [max(self._interval, round_trip)] * (_SLOW_SAMPLES // 2)
        else:
            link.round_trips.append(round_trip)
