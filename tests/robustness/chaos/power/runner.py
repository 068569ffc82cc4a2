"""Runs the power cuts and the flipped bits on a cluster."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from examples.support.children import Children
from tests.robustness.chaos.cluster import Cluster
from tests.robustness.chaos.context import RunContext
from tests.robustness.chaos.namespaces import NamespaceNetwork
from tests.robustness.chaos.power.cluster import PowerCluster, PowerVolume
from tests.robustness.chaos.power.faults import PowerContext, power_faults
from tests.robustness.chaos.runner import ChaosRun, select
from tests.robustness.chaos.workload import Workload


class WrongData(Exception):
    """A member has wrong data. `Findings.wrong` has the details."""


class PowerRun(ChaosRun):
    """A chaos run on disks that lose unsynced data. It needs a successful `namespaces.enter`.

    It checks all data of all members after each fault. At the end of the run, a later fault could
    have replaced the wrong data of one member.
    """

    def __init__(
        self, size: int, directory: Path, *, seed: int, say: Callable[[str], None]
    ) -> None:
        super().__init__(size, NamespaceNetwork(), PowerVolume, directory, seed=seed, say=say)
        self._random.seed(f"{seed}-{size}-power")

    def _plan(self, cycles: int, only: str) -> list[str]:
        """Each fault occurs `cycles` times."""
        names = select(power_faults(in_sqlite=self.in_sqlite), only) * cycles
        self._random.shuffle(names)
        return names

    async def _create_cluster(self, children: Children) -> Cluster:
        disks = await children.spawn(
            "tests.robustness.chaos.power.disks",
            str(self._random.getrandbits(32)),
            log=self._directory / "disks.txt",
        )
        return PowerCluster(
            self._network,
            partial(PowerVolume, disks=disks),
            self._directory,
            children,
            disks=disks,
            random=self._random,
            events=self.findings.events,
        )

    async def _run_on(self, cluster: Cluster, names: Sequence[str]) -> None:
        await cluster.form(self.findings.size)
        # All clients write through their member, which makes some of the entries large.
        await self._run_faults(cluster, Workload(cluster, None, self._random), names)

    async def _inject(self, context: RunContext, name: str) -> None:
        cluster = context.cluster
        assert isinstance(cluster, PowerCluster)
        check = partial(self._check_members, cluster, context.workload)
        fault = power_faults(in_sqlite=self.in_sqlite)[name]
        await fault(PowerContext(cluster, context.workload, context.random, check))
        await check()

    async def _check_members(self, cluster: Cluster, workload: Workload) -> None:
        """Compare the members with each other and with the outcomes. The clients pause for that."""
        await cluster.wait_recovered()
        async with workload.paused():
            await self._compare_members(cluster, workload)
        if self.findings.wrong:
            raise WrongData("the members do not have the data that the clients have written")
