"""The fault run of this project: the default run, and all checks of raftify's own API.

It adds requests, repetitions, membership changes, lost disks, compound faults and all ways to
bootstrap a cluster. `make sim` executes it.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from random import Random

from raftify.testing.fault_injection import RunReport, Workload
from raftify.testing.fault_injection.actors import FinalChecks, Supervisor, workload_clients
from raftify.testing.fault_injection.context import (
    Actor,
    Fault,
    RunContext,
    draw_run_config,
    sleep_until_end,
)
from raftify.testing.fault_injection.faults import DISK_FAULTS, NETWORK_FAULTS, PROCESS_FAULTS
from raftify.testing.fault_injection.runner import run
from raftify.testing.fault_injection.workload import KeyValueWorkload
from raftify.testing.simulation.observer import Observer, Trace
from tests.robustness.simulation.bootstrap import bootstrap_cluster
from tests.robustness.simulation.checkers import ArchiveChecker, LeaderTaskChecker, RemovalChecker
from tests.robustness.simulation.clients import (
    ConcurrentReader,
    ConfirmedReader,
    NewLeaderClient,
    RepeatingClient,
    StaleLeaderClient,
)
from tests.robustness.simulation.compound_faults import (
    COMPOUND_FAULTS,
    CompoundFaultNemesis,
    SnapshotNemesis,
)
from tests.robustness.simulation.final_scenarios import FinalScenario
from tests.robustness.simulation.membership_changes import MembershipNemesis
from tests.robustness.simulation.requests import (
    REQUESTS,
    MessageReplayer,
)
from tests.robustness.simulation.watch_client import WatchClient
from tests.support.simulation import reset_connections


async def connections_are_reset(context: RunContext, random: Random) -> None:
    """End the connections to some nodes several times. A second reset can cause a suspicion."""
    for _ in range(random.randint(1, 6)):
        for node in context.cluster.running():
            if random.random() < 0.7:
                reset_connections(context.cluster, node)
        await sleep_until_end(context, random.choice([0.005, 0.1, 1.0]))


ALL_FAULTS: tuple[tuple[Fault, ...], ...] = (
    (*NETWORK_FAULTS, connections_are_reset),
    PROCESS_FAULTS,
    DISK_FAULTS,
    REQUESTS,
)


def run_seed(
    seed: int | str,
    *,
    workload: Workload | None = None,
    size: int | None = None,
    seconds: float | None = None,
    faults: Sequence[Sequence[Fault]] = ALL_FAULTS,
    membership_changes: bool = True,
    custom_transport: bool | None = None,
    observers: Sequence[Observer] = (),
    trace: Trace | None = None,
) -> RunReport:
    """Execute the full fault run of `seed` and return its report.

    See `raftify.testing.fault_injection.run_seed` for the other arguments and the exceptions.

    Args:
        faults: as there. Without any fault, there are no compound faults either.
        membership_changes: False disables membership changes and lost disks.
        custom_transport: see `simulate`. By default, it is True for one seed in ten.
    """
    workload = workload or KeyValueWorkload()
    config = draw_run_config(
        seed,
        size=size,
        seconds=seconds,
        max_proposal_bytes=workload.max_proposal_bytes,
    )
    if custom_transport is not None:
        config = replace(config, custom_transport=custom_transport)
    compound_faults = COMPOUND_FAULTS if any(faults) else ()

    def create_actors(context: RunContext) -> list[Actor]:
        context.cluster.observers += [MessageReplayer(), RemovalChecker(context.is_lost)]
        clients = workload_clients(context)
        # The names of clients determine their random numbers.
        return [
            LeaderTaskChecker(context),
            Supervisor(context),
            *clients,
            StaleLeaderClient(context, "witness"),
            NewLeaderClient(context, "greeter"),
            ConcurrentReader(context, "reader"),
            ConfirmedReader(context, "regular"),
            WatchClient(context, "spectator"),
            RepeatingClient(context, "repeater"),
            CompoundFaultNemesis(context, compound_faults),
            *([SnapshotNemesis(context)] if any(faults) else []),
            *([MembershipNemesis(context)] if membership_changes else []),
            FinalChecks(context, clients[0]),
            *([ArchiveChecker(context)] if config.archive_logs else []),
            FinalScenario(context),
        ]

    return run(
        config,
        workload,
        faults=faults,
        requests=REQUESTS,
        bootstrap=bootstrap_cluster,
        actors=create_actors,
        observers=observers,
        trace=trace,
    )
