"""Checks that a healthy majority keeps serving although `apply` raises.

The checks use what the simulator has observed: calls of `apply`, elections, and injected faults.
A member may stay at a failed entry in two cases:

- The leader of a term from that entry on is unreachable, or has lost its power since it led.
- A leader has applied the entry, and this member has other code or a faulty machine.

Example: entry 7 of term 3 fails on each member. Node 1 has led term 3. If node 1 was only killed
and is back, the others must pass entry 7 without an operator. After a power failure they may wait.

`ServingCheck` watches the whole run. But a random fault is often shorter than its time limit, and
rarely hits the moment of a failure. So `Drill` causes such faults after the recovery, and keeps
them until a write succeeds.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from itertools import combinations, permutations
from random import Random

from raftify import RaftifyError
from raftify.core.types import Role
from raftify.testing import CheckFailed
from raftify.testing.fault_injection.context import Actor
from raftify.testing.simulation.network import LinkConditions
from raftify.testing.simulation.observer import Observer
from tests.support.inspection import inside

_INTERVAL = 0.25


def time_limit(context):
    """Return the seconds in which a healthy majority must serve. It can need several elections."""
    return 5 + 15 * context.cluster.config.election_timeout


async def wait_for_all_members(cluster):
    """Wait until all members run and agree. `converge` alone ignores a member that is down."""
    while True:
        await cluster.until(lambda: all(node.running for node in cluster.nodes.values()))
        await cluster.converge()
        if all(node.running for node in cluster.nodes.values()):
            return


class Facts(Observer):
    """Records the leader of each term, its power failures, and the entries that count."""

    def __init__(self, context):
        self._context = context
        self._leaders = {}
        #: The terms whose leader has lost its power since its election.
        self._forgotten_terms = set()
        #: The indexes of the entries for which `apply` has returned in a complete batch.
        self._counting = set()

    def on_start(self, node):
        if node.start_count > 1:
            return
        disk = self._context.cluster.nodes[node.id].storage
        crash = disk.crash

        # `on_end` does not tell a power failure from `kill -9`.
        def record_and_crash(*, power_lost=True):
            if power_lost:
                led = (term for term, leader in self._leaders.items() if leader == node.id)
                self._forgotten_terms.update(led)
            crash(power_lost=power_lost)

        disk.crash = record_and_crash

    def on_step(self, node):
        if node.raft.role is Role.LEADER:
            self._leaders[node.raft.term] = node.id

    def on_apply(self, node, entries, results):
        succeeded = self._context.cluster.nodes[node.id].machine.succeeded
        self._counting.update(entry.index for entry in entries if entry.index in succeeded)

    def failed_index(self, node):
        """Return the first entry for which `apply` has raised and that `node` has not passed."""
        return min((i for i in node.machine.failed if i > node.view.applied), default=0)

    def has_other_code(self, node):
        """Return True if `node` has failed at an entry that a leader has applied."""
        return self.failed_index(node) in self._counting

    def lacks_a_leader(self, node):
        """Return True if `node` cannot ask a leader that may have applied its failed entry."""
        if not (index := self.failed_index(node)):
            return False
        log, nodes = node.view.raft.raft_log, self._context.cluster.nodes
        indexes = range(max(index, log.first_index()), log.committed + 1)
        with suppress(RaftifyError):  # a disk that cannot be read is a separate fault
            return any(
                term in self._forgotten_terms
                or not self.are_healthy({node, nodes[self._leaders[term]]})
                for term in {*map(log.term, indexes)}
            )
        return True

    def are_healthy(self, nodes):
        """Return True if no fault affects `nodes` or the links between them."""
        network = self._context.cluster.network
        links = (network.link(a.name, b.name) for a, b in permutations(nodes, 2))
        return all(map(self._is_healthy, nodes)) and all(
            not link.cut and link.conditions == LinkConditions() for link in links
        )

    def _is_healthy(self, node):
        disk = node.storage
        return (
            node.running
            and not (node.frozen or self._context.machine_of(node).timing_faults)
            and not (disk.fail_reads or disk.fail_writes or disk.room_bytes is not None)
            and max(node.disk_latency, node.apply_latency, node.write_stalled_seconds()) < 0.01
        )


class ServingCheck(Actor):
    """Fails the run if a healthy majority does not apply its committed entries."""

    is_background = True

    def __init__(self, context, facts):
        super().__init__(context)
        self._facts = facts

    async def run(self):
        context = self.context
        last, since = None, context.now
        while True:
            await asyncio.sleep(_INTERVAL)
            stop = self._find_stop()
            if stop is None or stop != last:
                last, since = stop, context.now
            elif context.now > since + time_limit(context):
                context.fail(
                    f"a healthy majority has stopped after entry {stop} for "
                    f"{context.now - since:.0f} s: {context.cluster.describe()}"
                )

    def _find_stop(self):
        """Return the last applied entry of a healthy majority that must apply more, or None."""
        facts, running = self._facts, self.context.running()
        if any(map(facts.lacks_a_leader, running)):
            return None
        able = [
            node
            for node in running
            if not (facts.has_other_code(node) or has_paused_for_its_release(node))
        ]
        for group in combinations(able, self.context.config.size // 2 + 1):
            applied = max(node.view.applied for node in group)
            committed = max(node.view.raft.raft_log.committed for node in group)
            if applied < committed and facts.are_healthy(group):
                return applied
        return None


def has_paused_for_its_release(node):
    """Return True if an older release cannot continue. The last one has the code for all data."""
    return not node.machine.is_last_release and bool(inside(node).state.condition.pause)


class Drill(Actor):
    """Makes a call fail during faults that must stop nothing. The operator is away meanwhile.

    A minority of followers is silent. The leader may also be killed or stopped at the failure. It
    then returns after a short time.
    """

    def __init__(self, context, workload, operator):
        super().__init__(context)
        self._workload = workload
        self._operator = operator
        self._random = Random(f"{context.config.seed}/drill")

    async def check(self, members):
        context, random, cluster = self.context, self._random, self.context.cluster
        await self._operator.leave()
        self._workload.has_faulty_machines = False
        await wait_for_all_members(cluster)
        leader = await cluster.leader()
        followers = [node for node in members if node is not leader]
        silent = random.sample(followers, random.randint(0, len(followers) // 2))
        for node in silent:
            self._silence(node)
        # The leader may or may not have noticed the silence.
        await asyncio.sleep(random.choice([0, 2]) * cluster.config.election_timeout)
        ending = random.choice(["stays", "is killed", "is killed", "is stopped"])
        context.count_milestone(f"drill: the leader {ending}")
        addresses = [node.address for node in members if node not in silent]
        async with cluster.client(*addresses) as client:
            # The leader's notes of the last second then lack an acknowledged write.
            await self._write_until_success(client)
            await self._fail_a_call(client, leader, ending)
            await self._write_until_success(client)
        for node in silent:
            context.machine_of(node).reserved = False
        context.heal()
        await wait_for_all_members(cluster)

    def _silence(self, node):
        self.context.machine_of(node).reserved = True
        self.context.count_milestone("drill: a follower is silent")
        network = self.context.cluster.network
        self._random.choice([node.freeze, node.crash, lambda: network.isolate(node.name)])()

    async def _fail_a_call(self, client, leader, ending):
        cluster, machine = self.context.cluster, leader.machine
        number = self._next_number()
        self._workload.bad_numbers.add(number)
        others = [node.name for node in cluster.nodes.values() if node is not leader]
        cut = [name for name in others if not cluster.network.link(leader.name, name).cut]
        has_failed = []

        def on_failure():  # no member receives the rejection
            has_failed.append(True)
            self.context.machine_of(leader).reserved = True
            for name in cut:
                cluster.network.cut(leader.name, name)
            if ending == "is killed":
                leader.crash_after(self._random.randint(0, 10), power_lost=False)

        if ending != "stays":
            machine.on_failure = on_failure
        writing = asyncio.create_task(self._write(client, number))
        await cluster.until(lambda: writing.done() or bool(has_failed))
        machine.on_failure = lambda: None
        if has_failed:
            await (leader.ended() if ending == "is killed" else leader.stop())
            await asyncio.sleep(self._random.uniform(0, 3) * cluster.config.election_timeout)
            for name in cut:
                cluster.network.reconnect(leader.name, name)
            leader.start()
            self.context.machine_of(leader).reserved = False
        await writing

    async def _write_until_success(self, client):
        context = self.context
        end = context.now + time_limit(context)
        while not await self._write(client, self._next_number()):
            if context.now > end:
                raise CheckFailed(
                    f"a healthy majority serves no write: {context.cluster.describe()}"
                )
            await asyncio.sleep(_INTERVAL)

    def _next_number(self):
        return next(filter(self._workload.is_harmless, iter(self.context.next_number, None)))

    async def _write(self, client, number):
        """Propose the write with `number`, and record it. Return True if it has succeeded."""
        context, workload = self.context, self._workload
        entry = workload.plain_write(number)
        call = context.recorder.call("drill", entry)
        context.writes.append((number, call))
        try:
            result = await client.propose(workload.encode(entry, number), timeout=3)
        except context.recorder.no_effect_errors:
            call.failed()
        except RaftifyError:
            call.unknown()
        else:
            call.ok(workload.decode(entry, result))
            return True
        return False
