"""AutomaticTransfer: moves leadership away from a degraded or unwanted leader (decision 43).

Raft replaces only a silent leader. A leader with a slow disk, event loop, state machine or network
still sends heartbeats, and delays all writes. `ClusterHealth` compares the members once per
election timeout. A member that is much slower than others is *suspect* at once, and *degraded*
after three comparisons in a row. An active member that is not suspect is *healthy*. This module
decides when to transfer, and `LeaderTransfer` does it. At each tick, the leader checks three cases:

1. It is degraded, and hangs: a write has exceeded `Config.disk_stall_timeout`, or a call of the
   state machine 10 s. It transfers at once to a voter that is at least twice as fast, also to a
   suspect one, if the others have a quorum without it.
2. It is degraded, and only slow. It transfers after a delay, the *hold-down*, if the other healthy
   voters form a quorum. If its disk or state machine is the cause, much faster voters count, too.
3. It is not degraded, but its `RaftConfig.priority` is negative. When it has led for 2.5 election
   timeouts plus the hold-down, it transfers to a healthy voter that has caught up, runs the same
   program version, and has a higher priority.

In case 1, a leader whose *disk* hangs can step down instead, so that the others elect a leader. It
does so if a voter is twice as fast, and one of these holds: the target is not ready to lead; three
attempts in a row have failed; or the others have no quorum, and its disk lacks committed entries.

The hold-down prevents a cycle if the load makes each leader slow. Example, with an election timeout
of 1 s: node 1 transfers to node 2 as soon as it is degraded. Node 2 transfers only when it has been
suspect as the leader for 5 s, the next leader after 15 s, and so on up to 405 s. Each member counts
the replacements of suspect leaders that it has seen in the last 1,800 election timeouts, so the
next leader knows its hold-down.

Invariants:

- A failed transfer stops writes for about an election timeout. So the time between repeated
  attempts doubles, from 2 up to 32 election timeouts.
- No attempt starts while another transfer runs or the node is quitting.
- A leader that is not degraded and has a priority of 0 or more stays, also if another voter has a
  higher priority, because each transfer fails the pending writes.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from typing import Final

from raftify.raft.node.leader.leader_transfer import LeaderTransfer
from raftify.raft.node.shared.context import NodeContext
from raftify.raft.node.shared.degradation import SLOW_LEADER, STUCK_SECONDS
from raftify.raft.peers import label_of
from raftify.raft.wire.problem import Problem, ProblemKind
from raftify.raft.wire.report import MemberHealth

# All times in these constants are numbers of election timeouts.
#: The hold-down, by the number of suspect leaders that were replaced within `_MEMORY`.
_HOLD_DOWNS: Final = (0, 5, 15, 45, 135, 405)
_MEMORY: Final = 1800
#: A leader with a negative priority waits for this time before it chooses a target. It then has
#: health probes that the others have sent during its leadership.
_FRESH_PROBES: Final = 2.5
#: The longest time between two attempts. A failed one stops writes for an election timeout.
_MAX_RETRY: Final = 32
#: The value of `_retry` after the third attempt in a row. A leader whose disk hangs then steps down
#: instead of trying again.
_LAST_RETRY: Final = 8
#: After the hold-down, a leader with a slow disk or state machine also counts a suspect voter as
#: healthy if that voter is this many times faster. A leader that hangs uses the factor 2 instead.
_MUCH_FASTER: Final = 5


class AutomaticTransfer:
    """Transfers leadership if this leader is degraded, or has a negative priority."""

    def __init__(self, context: NodeContext, transfer: LeaderTransfer) -> None:
        self._context = context
        self._state = context.state
        self._health = context.health
        self._transfer = transfer
        self._unit = context.config.election_timeout
        self._priority = context.config.raft_config.priority
        self._last_leader = 0
        #: The times at which a suspect leader was replaced, for any reason.
        self._moves: deque[float] = deque(maxlen=len(_HOLD_DOWNS) - 1)
        #: The earliest time of the next attempt.
        self._next_attempt = -math.inf
        #: The election timeouts between the last attempt and `_next_attempt`.
        self._retry = 1
        #: The number of transfers that this class has started.
        self.attempts = 0

    def on_tick(self) -> None:
        state, now = self._state, asyncio.get_running_loop().time()
        if state.leader_id and state.leader_id != self._last_leader:
            if self._health.is_suspect(self._last_leader):
                self._moves.append(now)
            self._last_leader = state.leader_id
        is_leaving = state.is_quitting or self._context.raw.lead_transferee
        if not state.is_leader or is_leaving or now < self._next_attempt:
            return
        for found, since in self._health.degraded.items():
            if found.node_id == state.node_id and found.kind in SLOW_LEADER:
                self._leave_degraded(found, since, now)
                return
        if self._priority < 0:
            self._leave_to_preferred(now)

    def _hold_down(self, now: float) -> float:
        """Return the seconds of the hold-down, which grows with the recent replacements."""
        return self._unit * _HOLD_DOWNS[sum(now - at < _MEMORY * self._unit for at in self._moves)]

    def _leave_degraded(self, found: Problem, since: float, now: float) -> None:
        """Transfer or step down if that helps. This node has been suspect since `since`.

        `among` are the possible targets. `quorum` are the voters that must be able to commit
        without this node.
        """
        context, members = self._context, self._health.members
        own = members[self._state.node_id]
        active = self._transfer.active_voters().keys() & members.keys()
        is_hanging = (own.disk_seconds or 0) > context.config.disk_stall_timeout
        if is_hanging or own.blocked_seconds > STUCK_SECONDS:
            # This leader completes no write, so a slow voter is better, too. The target can also
            # get the votes of members that it reaches and this leader does not.
            among = {i for i in active if 2 * _stall(members[i]) < _stall(own)}
            quorum = active.union(*(members[i].links for i in among)) - {self._state.node_id}
        elif now - max(since, context.activity.leader_since) >= self._hold_down(now):
            among = self._transfer.healthy_voters() & members.keys()
            if found.kind in (ProblemKind.DISK, ProblemKind.STATE_MACHINE):
                # A distant voter is always suspect because of its round trips, but it can still be
                # much faster than this leader.
                among |= {i for i in active if _MUCH_FASTER * _delay(members[i]) < _stall(own)}
            quorum = among
        else:
            return
        to = self._transfer.choose(among) if context.raw.has_quorum(quorum) else 0
        if is_hanging and among and self._needs_election(to, now):
            context.logger.warning("stepping down, because no transfer is possible: %s", found.text)
            context.queue.put_call(context.raw.step_down)
        elif to:
            target = label_of(self._state.membership, to)
            context.logger.warning("transferring leadership to %s: %s", target, found.text)
            self._start(to, now)

    def _needs_election(self, to: int, now: float) -> bool:
        """Return True if this leader, whose disk hangs, should step down instead of transferring.

        Its heartbeats prevent an election. `to` is the target, or 0 if the others have no quorum.
        """
        if to:
            # A transfer to a target that is not ready would probably fail, for example because the
            # entries that the target lacks must be read from the hanging disk.
            has_failed = self._retry >= _LAST_RETRY and self._is_repeated(now)
            return has_failed or not self._transfer.is_ready(to)
        # The others seem to have no quorum, so this leader stays while it can still answer reads.
        # A read waits until the committed entries are applied, and this node applies only entries
        # that are on its disk. So it steps down if its disk lacks a committed entry. That entry can
        # also be a membership change after which the others do have a quorum.
        return self._state.committed > self._context.raw.status().persisted

    def _leave_to_preferred(self, now: float) -> None:
        """Transfer to a healthy, ready voter with this program version and a higher priority."""
        context, members = self._context, self._health.members
        if now - context.activity.leader_since < _FRESH_PROBES * self._unit + self._hold_down(now):
            return
        among = {
            i
            for i in self._transfer.healthy_voters() & members.keys()
            if members[i].priority > self._priority
            if self._transfer.is_ready(i) and context.activity.has_own_version(i)
        }
        if to := self._transfer.choose(among):
            target = label_of(self._state.membership, to)
            context.logger.info("transferring leadership to %s: it has a higher priority", target)
            self._start(to, now)

    def _is_repeated(self, now: float) -> bool:
        """Return True if an attempt at `now` follows the last one so soon that it is a retry."""
        return now - self._next_attempt < _MAX_RETRY * self._unit

    def _start(self, to: int, now: float) -> None:
        """Start a transfer to `to` in a task, and set the earliest time of the next attempt."""
        self.attempts += 1
        self._retry = min(2 * self._retry, _MAX_RETRY) if self._is_repeated(now) else 2
        self._next_attempt = now + self._retry * self._unit
        task = asyncio.create_task(self._transfer.transfer_to_best(among={to}))
        self._context.background.add(task, "transfer leadership")


def _stall(health: MemberHealth) -> float:
    """Return the seconds for which the disk or the state machine of a member delays a write."""
    return max(health.disk_seconds or 0, health.blocked_seconds)


def _delay(health: MemberHealth) -> float:
    """Return the largest of the times that a member has measured."""
    round_trips = (link.slow_round_trip_seconds for link in health.links.values())
    return max(_stall(health), health.loop_seconds, *round_trips)
