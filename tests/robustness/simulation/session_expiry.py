"""Lets the sessions of a fault run expire while their callers use them.

A session expires after ten minutes without a request, and a run lasts less than one minute. The
age of a session is measured by the monotonic clock of the leader. So that clock jumps forward, as
after the suspension of a virtual machine, and the session tables run with their real limits.

The dangerous case is a request that was applied before the expiry and is repeated after it. The
table no longer has its result, and must refuse it. The other checks of the run find a request that
is applied twice.
"""

from __future__ import annotations

from random import Random

from raftify.sessions import EXPIRY_INTERVAL, SESSION_TTL
from raftify.testing.fault_injection.context import Actor, sleep_until_end

#: Mean seconds between two jumps of a clock.
_JUMP_INTERVAL = 4.0


class SessionExpiryNemesis(Actor):
    """Moves the clock of the leader beyond the end of all sessions, at random times."""

    async def run(self) -> None:
        context = self.context
        random = Random(f"{context.config.seed}/expiry")
        while not context.over:
            await sleep_until_end(context, random.expovariate(1 / _JUMP_INTERVAL))
            leader = context.find_leader()
            if leader is not None and leader.process is not None and not context.over:
                context.count_fault("leader's clock passes the end of the sessions")
                # By the leader's clock, the calls that are running now end late.
                machine = context.machine_of(leader)
                machine.begin_timing_fault()
                leader.set_clock(rate=leader.process.rate, jump=SESSION_TTL + EXPIRY_INTERVAL)
                machine.end_timing_fault(context.now + 1)
