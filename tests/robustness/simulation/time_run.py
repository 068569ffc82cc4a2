"""The fault run for `now`, `random`, `wait_for` and `leader_tasks`: `make sim KIND=time`.

One machine of three has a wrong wall clock, which changes during the run. Each fault hits the
leader. The checks use only acknowledged results and the virtual time of the simulation:

- The time in an entry is the true one. No lease and no token ends early, and no token ends late.
- Each mail of the outbox is sent at least once, and a repetition has the same key and text.
- A subscriber gets each event once, and in order.
- The periodic job keeps its interval, and its entry has the term of its task.
- All members have the same state.
"""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from itertools import pairwise
from random import Random
from typing import NamedTuple

from raftify import Config, RaftifyError
from raftify.testing import CheckFailed
from raftify.testing.fault_injection import RunReport
from raftify.testing.invariants import AllInvariants
from raftify.testing.simulation import simulate
from raftify.testing.simulation.instrumentation import WALL_CLOCK_START
from raftify.testing.simulation.observer import Trace
from tests.robustness.simulation import time_shops as shops
from tests.robustness.simulation.time_shops import (
    JOB_SECONDS,
    LEASE_SECONDS,
    TOKEN_SECONDS,
    Acquire,
    EventsAfter,
    IsFree,
    IssueToken,
    Redeem,
)
from tests.support.simulation import stop_all

_YEAR = 365 * 86_400
_CLOCK_ERRORS = (3600, 10 * _YEAR, 10 * _YEAR, -3600, -10 * _YEAR)
_FAULTS = ("crash", "crash of all", "isolation", "freeze", "stop", "transfer", "clock")
_FAULTS_IN_A_RUN = 7
#: The seconds by which the time of the cluster may differ from the true one.
_SLACK = 0.3


class Timed(NamedTuple):
    """A result, and the true times between which its entry was applied."""

    result: object
    began: float
    ended: float


def require(holds, problem):
    if not holds:
        raise CheckFailed(problem)


class TimeRun:
    """The users, the faults and the checks of one run."""

    def __init__(self, seed):
        self.report = RunReport(seed, size=3)
        self.is_over = False
        self.leases = []
        #: For each token: its issue, and its use if that has a result.
        self.issues = {}
        self.uses = {}
        self.feeds = [], []

    async def execute(self, cluster):
        self.cluster = cluster
        shops.SENT_MAILS.clear()
        await cluster.start(self.report.size, first_leader=1)
        wrong = cluster.nodes[1]
        wrong.set_wall_clock(ahead=cluster.random.choice(_CLOCK_ERRORS))
        clients = [cluster.client() for _ in range(4)]
        users = [*map(self.hold_leases, clients[:2]), *map(self.use_tokens, clients[1:])]
        using = asyncio.gather(*users)
        reading = asyncio.gather(
            self.subscribe(self.feeds[0], clients[0].wait_for),
            self.subscribe(self.feeds[1], self.wait_on_node),
        )
        for _ in range(_FAULTS_IN_A_RUN):
            await self.inject_fault(wrong)
        self.is_over = True
        await using
        events = await clients[0].query(EventsAfter(0))
        await asyncio.sleep(3)
        reading.cancel()
        await asyncio.gather(reading, return_exceptions=True)
        await cluster.converge()
        self.check_leases()
        self.check_tokens()
        self.check_events(events)
        states = {node.machine.dump() for node in cluster.nodes.values()}
        require(len(states) == 1, "the members have different states")
        self.report.operations["ok"] = len(self.leases) + len(self.issues) + len(self.uses)
        await stop_all(cluster)

    # -- the users --------------------------------------------------------------------------

    async def propose(self, client, entry):
        began = self.cluster.now
        return Timed(await client.propose(entry, timeout=30), began, self.cluster.now)

    async def hold_leases(self, client):
        while not self.is_over:
            await client.wait_for(IsFree(), timeout=120)
            with suppress(RaftifyError):
                lease = await self.propose(client, Acquire())
                if lease.result is not None:
                    self.leases.append(lease)

    async def use_tokens(self, client):
        while not self.is_over:
            with suppress(RaftifyError):
                issue = await self.propose(client, IssueToken())
                require(issue.result not in self.issues, "two entries have the same token")
                self.issues[issue.result] = issue
                await asyncio.sleep(self.cluster.random.uniform(0, 2 * TOKEN_SECONDS))
                self.uses[issue.result] = await self.propose(client, Redeem(issue.result))

    async def subscribe(self, feed, wait_for):
        while True:
            try:
                feed += await wait_for(EventsAfter(len(feed)))
            except RaftifyError:  # the node has stopped, or the outage is long
                await asyncio.sleep(0.5)

    def wait_on_node(self, query):
        return self.cluster.nodes[2].call(lambda raft: raft.wait_for(query))

    # -- the faults -------------------------------------------------------------------------

    async def inject_fault(self, wrong):
        cluster = self.cluster
        await asyncio.sleep(cluster.random.uniform(2, 6))
        leader = await cluster.leader()
        fault = cluster.random.choice(_FAULTS)
        self.report.faults[fault] += 1
        match fault:
            case "crash":
                leader.crash()
            case "crash of all":
                for node in cluster.running():
                    node.crash()
            case "isolation":
                cluster.network.isolate(leader.name)
            case "freeze":
                leader.freeze()
            case "stop":
                await leader.stop()
            case "transfer":
                with suppress(RaftifyError):
                    await leader.raft.admin.transfer_leader(wrong.id)
            case "clock":
                wrong.set_wall_clock(ahead=cluster.random.choice(_CLOCK_ERRORS))
        await asyncio.sleep(cluster.random.uniform(0.2, 8))
        cluster.heal()
        for node in cluster.nodes.values():
            require(node.failure is None, f"{node} has ended with {node.failure!r}")
            if not node.running:
                node.start()

    # -- the checks -------------------------------------------------------------------------

    def check_leases(self):
        require(len(self.leases) >= 2, "the leases do not end")
        for lease, began, ended in self.leases:
            start = lease.start.timestamp() - WALL_CLOCK_START
            require(start <= ended + _SLACK, f"the time is {start - ended:.1f} s ahead")
            require(start >= began - _SLACK, f"the time is {began - start:.1f} s behind")
        for first, second in pairwise(sorted(self.leases, key=lambda each: each.result.fence)):
            require(second.result.start >= first.result.end, "two leases overlap")
            seconds = second.ended - first.began
            require(seconds >= LEASE_SECONDS - _SLACK, f"a lease has ended after {seconds:.2f} s")

    def check_tokens(self):
        for token, use in self.uses.items():
            issue = self.issues[token]
            if use.result:
                require(use.began - issue.ended < TOKEN_SECONDS + _SLACK, "a token has ended late")
            else:
                require(use.ended - issue.began > TOKEN_SECONDS - _SLACK, "a token has ended early")
        mails = set(shops.SENT_MAILS)
        require(self.issues.keys() <= {text for _, text in mails}, "a mail is lost")
        require(len(mails) == len(dict(mails)), "one key has two texts")
        self.report.milestones["repeated mail"] += len(shops.SENT_MAILS) - len(mails)

    def check_events(self, events):
        require({text for _, text in shops.SENT_MAILS} <= set(events), "a mail has no entry")
        for feed in self.feeds:
            require(feed[: len(events)] == events, "a subscriber has missed or repeated an event")
        jobs = [event.split()[1:] for event in events if event.startswith("job")]
        require(len(jobs) >= 2, "the periodic job does not run")
        require(
            all(own == actual for _, own, actual in jobs), "a deposed leader's task has written"
        )
        for before, after in pairwise(float(job[0]) for job in jobs):
            require(after - before > JOB_SECONDS - 1e-3, "the periodic job has run early")


def run_seed(seed: int | str, *, trace: Trace | None = None) -> RunReport:
    """Execute the run of `seed` and return its report."""
    run = TimeRun(seed)
    variant = Random(f"{seed}/variant")
    began = time.process_time()
    result = simulate(
        run.execute,
        machine=variant.choice([shops.Shop, shops.SqliteShop]),
        seed=seed,
        config=Config(snapshot_entries=15, snapshot_keep_entries=3),
        observers=[AllInvariants()],
        trace=trace,
        custom_transport=variant.random() < 0.2,
    )
    report = run.report
    report.seconds = result.seconds
    report.steps = result.steps
    report.digest = result.trace.digest()
    report.cpu_seconds = time.process_time() - began
    return report
