"""The fault run of releases: a site upgrades, skips, rolls back and restores under faults.

`make sim KIND=releases` executes it. `ledgers.py` has the releases, and `ledger_audit.py` the
checks. A step of an upgrade visits only a few records, so each upgrade has many entries. After each
of them, a member can crash, a member can return to the active release, or a backup can be taken.

At the end, the cluster must accept a repair with its active release, and then reach the last
release. So must a second cluster, which is restored from a backup under a random release.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import tempfile
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import Any
from unittest.mock import patch

from addons.objects.tests.robustness.simulation.job_audit import check
from addons.objects.tests.robustness.simulation.ledger_audit import LedgerAudit
from addons.objects.tests.robustness.simulation.ledgers import RELEASES, Ledger, Listing
from addons.objects.tests.support.states import SimulatedMember, replica_of
from raftify.core.types import Entry, EntryType
from raftify.errors import (
    LocalApplyPending,
    NodeStopped,
    OutcomeUnknown,
    RaftifyError,
    Rejected,
    ShapeMismatch,
    TransportError,
)
from raftify.sessions import Rejection, without_header
from raftify.testing import fault_injection
from raftify.testing.fault_injection import Actor, Fault, RunContext, RunReport, sleep_until_end
from raftify.testing.fault_injection.actors import Supervisor
from raftify.testing.fault_injection.context import draw_run_config, error_name
from raftify.testing.fault_injection.kv_store import KeyValueWorkload
from raftify.testing.fault_injection.runner import run
from raftify.testing.invariants import AllInvariants
from raftify.testing.simulation import SimulatedCluster, SimulatedNode
from raftify.testing.simulation.observer import NodeView, Observer
from raftify.testing.simulation.trace import Trace
from raftify_objects import NotUnique
from raftify_objects.jobs.timers import sweeps
from raftify_objects.upgrades import steps
from raftify_objects.upgrades.passes import StepLimits
from tests.robustness.simulation import requests

#: The errors that the faults and the releases explain.
_EXPECTED = (Rejected, ShapeMismatch, OutcomeUnknown, NodeStopped, TransportError, TimeoutError)
#: Seconds for a call after the faults. It includes a whole upgrade.
_FINAL_TIMEOUT = 60.0
_ACCOUNTS = 12
#: Few different cards give duplicates, and one of them fails a migration.
_CARDS = 40
_LAST = len(RELEASES) - 1


class _Site(KeyValueWorkload, Observer, logging.Handler):
    """Starts the program of each member with the installed release, and reports its entries.

    Attributes:
        installed: the release for the next start of each member.
        on_upgrade_step: gets the first member that has applied an entry of an upgrade.
    """

    def __init__(self) -> None:
        KeyValueWorkload.__init__(self)
        logging.Handler.__init__(self)
        self.installed = 0
        self.members: dict[str, SimulatedMember[Ledger]] = {}
        self.on_upgrade_step: Callable[[SimulatedNode], None] = lambda _: None
        self.calls = itertools.count(1)

    def attach(self, context: RunContext) -> None:
        self.audit = LedgerAudit(context.observations)
        self._context = context
        context.cluster.observers.append(self)
        context.cluster.logger.setLevel(logging.ERROR)
        context.cluster.logger.addHandler(self)

    def state_machine(self, random: Random) -> Any:
        return replica_of(RELEASES[self.installed])

    def on_start(self, node: NodeView) -> None:
        self.members[node.name] = SimulatedMember(RELEASES[self.installed], vars(node)["_node"])

    def on_apply(self, node: NodeView, entries: Sequence[Entry], results: Sequence[bytes]) -> None:
        for entry, result in zip(entries, results, strict=True):
            is_proposal = entry.entry_type is EntryType.NORMAL and not entry.context
            data = without_header(entry.data) if is_proposal else b""
            if data and type(result) is not Rejection and self.audit.on_apply(data):
                self.on_upgrade_step(vars(node)["_node"])

    def emit(self, record: logging.LogRecord) -> None:
        if "callback failed" in record.msg and record.exc_info:
            self._context.fail("the pipeline has raised an exception", record.exc_info[1])

    def release_of(self, node: SimulatedNode) -> int:
        return RELEASES.index(self.members[node.name].kind)

    async def call(self, node: SimulatedNode, timeout: float, command: Any, *args: int) -> None:
        number = next(self.calls)
        member = self.members[node.name].with_options(timeout=timeout)
        with suppress(LocalApplyPending):
            await member.run(lambda _: member.call(command, number, *args))
        check(number in self.audit.state.calls, f"call {number} has a result, but no transaction")

    async def reach_last_release(self, cluster: SimulatedCluster) -> None:
        """Without faults, the active release serves. After its repair, so does the last one."""
        await self._start_all(cluster, self.installed)
        await cluster.converge()
        # A switch can be in a log, and be committed only after the restart.
        while (active := self.audit.state.release or 0) != self.installed:
            await self._start_all(cluster, active)
            await cluster.converge()
        await self.call(await cluster.leader(), _FINAL_TIMEOUT, Ledger.repair)
        await self._start_all(cluster, _LAST)
        await self.call(await cluster.leader(), _FINAL_TIMEOUT, Ledger.deposit, 0)
        await cluster.converge()
        self.audit.check_members(self.members[node.name].node.machine for node in cluster.running())

    async def _start_all(self, cluster: SimulatedCluster, release: int) -> None:
        self.installed = release
        for node in cluster.nodes.values():
            if node.running:
                node.crash(power_lost=False)
            node.start()


class _Caller(Actor):
    """Makes calls and reads on random members, with the release of that member."""

    def __init__(self, context: RunContext, site: _Site, name: str) -> None:
        super().__init__(context)
        self._site = site
        self._random = Random(f"{context.config.seed}/{name}")
        self._reads: list[tuple[Listing, bool]] = []

    async def run(self) -> None:
        await asyncio.gather(self._use_members(), self._read_during_upgrades())

    async def _read_during_upgrades(self) -> None:
        """An upgrade takes only milliseconds, so the other reads would rarely meet one."""
        context = self.context
        while not context.over:
            if self._site.audit.state.is_upgrading and (node := context.find_node(self._random)):
                with suppress(*_EXPECTED):
                    await self._read(node, timeout=0.01)
            await asyncio.sleep(0.01)

    async def _use_members(self) -> None:
        context = self.context
        while not context.over:
            if node := context.find_node(self._random):
                await asyncio.gather(*(self._try(node) for _ in range(self._random.randint(1, 4))))
            await sleep_until_end(context, self._random.expovariate(3))

    async def check(self, members: list[SimulatedNode]) -> None:
        for listing, by_card in self._reads:
            self._site.audit.check_read(*listing, by_card=by_card)

    async def _try(self, node: SimulatedNode) -> None:
        try:
            await (self._call(node) if self._random.random() < 0.7 else self._read(node))
        except (NotUnique, *_EXPECTED) as error:
            self.context.outcomes[error_name(error)] += 1
        except Exception as error:  # noqa: BLE001 - it ends the run at once
            self.context.cluster.loop.fail(error)
        else:
            self.context.record_success()

    async def _call(self, node: SimulatedNode) -> None:
        random = self._random
        account = random.randrange(_ACCOUNTS)
        card = random.randrange(_CARDS)
        calls: dict[tuple[Any, ...], float] = {
            (Ledger.put, account, card): 12,
            (Ledger.deposit, account): 5,
            (Ledger.change_card, account, card): 3,
            (Ledger.close, account): 3,
            (Ledger.reward_all,): 1.5,
            (Ledger.repair,): 0.7,
        }
        (call,) = random.choices([*calls], [*calls.values()])
        await self._site.call(node, random.choice([0.3, 1.0]), *call)

    async def _read(self, node: SimulatedNode, timeout: float = 0.3) -> None:
        by_card = self._random.random() < 0.5
        query = RELEASES[self._site.release_of(node)].by_card if by_card else Ledger.by_number
        stale = self._random.random() < 0.5
        member = self._site.members[node.name].with_options(timeout=timeout, stale=stale)
        self._reads.append((await member.run(lambda _: member.read(query)), by_card))


class _Installer(Actor):
    """Installs random releases, disturbs their upgrades, and restores a backup at the end."""

    def __init__(self, context: RunContext, site: _Site) -> None:
        super().__init__(context)
        self._site = site
        self._random = Random(f"{context.config.seed}/installer")
        self._has_step = asyncio.Event()
        self._backups: list[bytes] = []
        #: The probability of a crash after each step.
        self._crashes = self._random.choice([0.02, 0.05, 0.15])
        site.on_upgrade_step = self._on_upgrade_step

    def _on_upgrade_step(self, node: SimulatedNode) -> None:
        if self._random.random() < 0.15:
            self._has_step.set()
        if not self.context.over and self._random.random() < self._crashes:
            self.context.count_fault("crash in an upgrade")
            node.crash_after(self._random.randrange(30), power_lost=self._random.random() < 0.7)

    async def run(self) -> None:
        context = self.context
        random = self._random
        while not context.over:
            await sleep_until_end(context, random.uniform(0.5, 2.5))
            active = self._site.audit.state.release or 0
            # Releases 1 and 3 can roll back. The other steps back must be refused.
            distances = [-1, -1, -1, 1, 2] if active in (1, 3) else [-1, 1, 1, 1, 1, 2, 4]
            release = min(_LAST, max(0, active + random.choice(distances)))
            await self._install(release, [*context.cluster.nodes.values()])
            self._has_step.clear()
            with suppress(TimeoutError):
                await asyncio.wait_for(self._has_step.wait(), 2.0)
                await (self._back_up() if random.random() < 0.5 else self._take_back(release))
            await sleep_until_end(context, random.uniform(0, 1))
            if (active := self._site.audit.state.release or 0) != release:
                await self._install(active, [*context.cluster.nodes.values()])

    async def _take_back(self, release: int) -> None:
        """Let one member run commands with the earlier release, and then continue the upgrade."""
        node = self._random.choice([*self.context.cluster.nodes.values()])
        await self._install(self._site.audit.state.release or 0, [node])
        await sleep_until_end(self.context, self._random.uniform(0.5, 2))
        await self._install(release, [node])

    async def _install(self, release: int, nodes: list[SimulatedNode]) -> None:
        """Stop the `nodes` that have another release. `Supervisor` starts them with this one."""
        self._site.installed = release
        gap = self._random.choice([0, 0, 0.3])
        for node in self._random.sample(nodes, len(nodes)):
            if self.context.over or not node.running or self._site.release_of(node) == release:
                continue
            if node.paused or self._random.random() < 0.5:
                node.crash(power_lost=False)
            else:
                await self._stop(node)
            await asyncio.sleep(gap)

    async def _stop(self, node: SimulatedNode) -> None:
        machine = self.context.machine_of(node)
        if not machine.reserved:
            machine.reserved = True
            with suppress(RaftifyError):
                await node.stop()
            machine.reserved = False

    async def _back_up(self) -> None:
        if node := self.context.find_leader():
            with suppress(RaftifyError):
                await node.call(lambda raft: raft.admin.make_snapshot(timeout=1.0))
                storage = node.runtime.storage
                with storage.open_snapshot(storage.latest_snapshot()) as file:
                    self._backups.append(file.read())

    async def finish(self, members: list[SimulatedNode]) -> None:
        if not self._backups:
            await self._back_up()
        await self._site.reach_last_release(self.context.cluster)
        for node in members:
            node.crash()
        if self._backups:
            await self._restore(self._random.choice(self._backups))

    async def _restore(self, backup: bytes) -> None:
        old = self.context.cluster
        cluster = SimulatedCluster(
            old.loop,
            f"{self.context.config.seed}/restored",
            old.make_machine,
            config=old.config,
            observers=[AllInvariants(), self._site],
            trace=old.trace,
            share_network_with=old,
        )
        node = cluster.new_machine(1)
        cluster.nodes[node.id] = node
        self._site.installed = self._random.randrange(len(RELEASES))
        with tempfile.TemporaryDirectory(prefix="raftify-simulation-") as directory:
            path = Path(directory, "backup")
            path.write_bytes(backup)  # noqa: ASYNC240 - the time of the loop is virtual
            node.config = replace(cluster.config, bootstrap_from_snapshot=path)
            node.start()
            await cluster.leader()
        node.config = None
        self._site.audit.on_restore(self._site.members[node.name].node.machine)
        await asyncio.sleep(self._random.choice([0, 0.02, 0.1, 1]))
        await self._site.reach_last_release(cluster)
        await node.stop()


_REQUESTS = (requests.transfer_leader, requests.make_snapshot, requests.request_snapshot)
ALL_FAULTS = (*fault_injection.ALL_FAULTS, _REQUESTS)


def run_seed(
    seed: int | str,
    *,
    size: int | None = None,
    seconds: float = 15.0,
    faults: Sequence[Sequence[Fault]] = ALL_FAULTS,
    trace: Trace | None = None,
) -> RunReport:
    """Execute the run of `seed`; see `raftify.testing.fault_injection.run_seed`."""
    random = Random(f"{seed}/releases")
    config = draw_run_config(seed, size=size or random.choice([1, 3, 3]), seconds=seconds)
    # With more faults, the cluster would rarely have a leader for long enough to switch.
    config = replace(config, fault_interval=max(config.fault_interval, 4.0))
    config = replace(config, own_network=False)  # a `Node` has no argument `network`
    site = _Site()

    def create_actors(context: RunContext) -> list[Actor]:
        site.attach(context)
        callers = [_Caller(context, site, f"caller {number}") for number in range(2)]
        return [Supervisor(context), *callers, _Installer(context, site)]

    with (
        patch.object(steps, "LIMITS", StepLimits(records=random.choice([1, 2, 3]))),
        patch.object(sweeps, "STEP_RECORDS", 2),
        # A migration fails on purpose. Without a handler, Python would print each of its stacks.
        patch.object(logging.getLogger("raftify"), "handlers", [logging.NullHandler()]),
    ):
        return run(
            config, site, faults=faults, requests=_REQUESTS, actors=create_actors, trace=trace
        )
