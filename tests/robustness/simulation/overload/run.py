"""The run with load above the capacity, and with series of bad entries: `make sim KIND=overload`.

The seed chooses the speed of `apply`, the load, the callers and the transport. The phases are:

1. A modest load with short timeouts meets power failures. No call may get Overloaded.
2. The load exceeds the capacity. The goodput must be 90 %, a modest client must get its results,
   and the errors must name the overload.
3. A series of bad entries may stop that client for 5 s at most.
4. Both meet faults of the leader. Here only the safety counts, and the recovery.
"""

import asyncio
import re
import time
from collections import Counter
from contextlib import suppress
from random import Random

from raftify import DeadlineExceeded, Overloaded, RaftifyError
from raftify.errors import LocalApplyPending, ProposalDropped
from raftify.testing import CheckFailed
from raftify.testing.fault_injection import RunReport
from raftify.testing.invariants import AllInvariants
from raftify.testing.simulation import simulate
from tests.robustness.simulation.overload.traffic import SlowLedger, Traffic, longest
from tests.support.inspection import inside
from tests.support.simulation import stop_all

_TIMEOUT = 4
_OVERLOAD_SECONDS = 16
_MIN_GOODPUT = 0.9
_MAX_STOP_SECONDS = 5
#: The first late calls of an overload can reach their deadline in the log.
_ERRORS_OF_OVERLOAD = {Overloaded, ProposalDropped, DeadlineExceeded, LocalApplyPending}


class OverloadRun:
    def __init__(self, seed):
        random = Random(f"{seed}/variant")
        self.machine = SlowLedger.with_(
            apply_seconds=random.choice([0.02, 0.05]), has_atomic_apply=random.random() < 0.3
        )
        self.capacity = 1 / self.machine.apply_seconds
        self.factor = random.choice([2, 3, 10])
        self.has_custom_transport = random.random() < 0.25
        self.places = random.choice(
            [["client"], ["client"] * 4, ["leader"], ["follower", "client"]]
        )
        self.report = RunReport(seed, size=3)

    async def execute(self, cluster):
        await cluster.start(self.report.size, first_leader=1)
        traffic = Traffic(cluster)
        modest = await traffic.new_caller()
        for phase in (self._modest_load, self._overload, self._series, self._faults):
            await phase(cluster, traffic, modest)
            await traffic.check_effects()
        self.report.operations = Counter(
            "ok" if each.has_result else type(each.outcome).__name__ for each in traffic.records
        )
        await stop_all(cluster)

    async def _modest_load(self, cluster, traffic, modest):
        traffic.timeout = cluster.random.choice([0.5, 1])
        calls = asyncio.create_task(traffic.steady([modest], self.capacity / 10, seconds=6))
        for _ in range(2):
            await self._fault(cluster, "power of the leader", "power of all")
        await calls
        if refused := [each for each in traffic.records if isinstance(each.outcome, Overloaded)]:
            raise CheckFailed(f"a modest load was refused: {refused}")

    async def _overload(self, cluster, traffic, modest):
        traffic.timeout = _TIMEOUT
        callers = [await traffic.new_caller(place) for place in self.places]
        first = len(traffic.records)
        end = cluster.now + _OVERLOAD_SECONDS
        load = traffic.steady(callers, self.factor * self.capacity, _OVERLOAD_SECONDS)
        own = await traffic.beside(load, modest)
        seconds = _OVERLOAD_SECONDS / 2
        goodput = traffic.results_between(end - seconds, end) / seconds / self.capacity
        if goodput < _MIN_GOODPUT:
            raise CheckFailed(f"the goodput is {goodput:.0%} at {self.factor} times the capacity")
        if not all(each.has_result for each in own):
            raise CheckFailed(f"the modest client did not get through: {own}")
        if traffic.errors(first).keys() - _ERRORS_OF_OVERLOAD:
            raise CheckFailed(f"an error names a wrong cause: {traffic.errors(first)}")

    async def _series(self, cluster, traffic, modest):
        traffic.timeout = None
        for node in cluster.running():  # an undo applies the entries after the snapshot again
            await node.raft.admin.make_snapshot()
        share = cluster.random.choice([0.8, 1])
        kinds = ["bad" if cluster.random.random() < share else "good" for _ in range(200)]
        series = traffic.call_many(await traffic.new_caller(), kinds)
        first = len(traffic.records)
        own = await traffic.beside(series, modest)
        self.report.longest_gap = longest(own)
        if longest(own) > _MAX_STOP_SECONDS:
            raise CheckFailed(f"bad entries have stopped a client for {longest(own):.1f} s")
        if self.machine.has_atomic_apply and traffic.errors(first):
            raise CheckFailed(f"good entries were lost without an undo: {traffic.errors(first)}")

    async def _faults(self, cluster, traffic, modest):
        traffic.timeout = _TIMEOUT
        callers = [await traffic.new_caller() for _ in range(2)]
        calls = asyncio.create_task(traffic.steady(callers, 2 * self.capacity, 5, bad_share=0.1))
        for _ in range(2):
            await self._fault(cluster, "kill", "power of the leader", "power of all", "isolation")
        await calls
        for _ in range(10):
            await traffic.call(modest)
            if traffic.records[-1].has_result:
                return
            await self._act_as_operator(cluster)
        raise CheckFailed(f"the cluster does not serve again: {traffic.records[-1]}")

    async def _fault(self, cluster, *kinds):
        random = cluster.random
        await asyncio.sleep(2 * random.random())
        leaders = [node for node in cluster.running() if node.leads] or cluster.running()
        kind = random.choice(kinds)
        self.report.faults[kind] += 1
        for node in cluster.running() if kind == "power of all" else leaders[:1]:
            if kind == "isolation":
                cluster.network.isolate(node.name)
            else:
                node.crash(power_lost=kind != "kill")
        await asyncio.sleep(random.choice([0.01, 0.3, 1.5]))
        cluster.heal()
        for node in cluster.nodes.values():
            if not node.running:
                node.start()

    async def _act_as_operator(self, cluster):
        """Follow the advice after a leader has lost its power while a bad entry was on its way."""
        for node in cluster.running():
            found = re.search(r"cannot apply entry (\d+)", inside(node).pause)
            if found and node.leads:
                with suppress(RaftifyError):
                    await node.raft.admin.reject_failed_entry(int(found[1]))
                    self.report.requests["reject"] += 1


def run_seed(seed, *, trace=None):
    """Execute the run of `seed` and return its report."""
    run = OverloadRun(seed)
    began = time.process_time()
    result = simulate(
        run.execute,
        machine=run.machine,
        seed=seed,
        observers=[AllInvariants()],
        trace=trace,
        custom_transport=run.has_custom_transport,
    )
    report = run.report
    report.seconds = result.seconds
    report.steps = result.steps
    report.digest = result.trace.digest()
    report.cpu_seconds = time.process_time() - began
    return report
