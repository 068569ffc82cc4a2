"""A short fault run that repeats one fault. The remainder of the seed selects it.

In a full run, other faults usually disturb a long sequence before it reaches its rare situation.
`make sim KIND=focused` executes this run.
"""

from __future__ import annotations

from dataclasses import replace
from random import Random
from typing import NamedTuple

from raftify.testing.fault_injection import RunReport
from raftify.testing.fault_injection import faults as simple
from raftify.testing.fault_injection.actors import FinalChecks, Supervisor, workload_clients
from raftify.testing.fault_injection.context import (
    Actor,
    Fault,
    RunContext,
    draw_run_config,
    sleep_until_end,
)
from raftify.testing.fault_injection.runner import run
from raftify.testing.fault_injection.workload import KeyValueWorkload
from raftify.testing.simulation.observer import Trace
from tests.robustness.simulation import compound_faults as compound
from tests.robustness.simulation.checkers import RemovalChecker
from tests.robustness.simulation.clients import ConfirmedReader, NewLeaderClient
from tests.robustness.simulation.focused import faults
from tests.robustness.simulation.membership_changes import (
    MembershipNemesis,
    change_address_while_down,
)


class Focus(NamedTuple):
    fault: Fault
    changes_members: bool = False
    has_reader: bool = False


FOCUSES = (
    Focus(faults.stalled_state_machines),
    Focus(faults.restart_from_a_snapshot_of_a_busy_node),
    Focus(faults.crash_during_a_snapshot),
    Focus(faults.snapshot_for_a_slow_state_machine),
    Focus(faults.transfer_to_a_slow_state_machine),
    Focus(faults.conflict_behind_a_stalled_disk),
    Focus(faults.snapshot_behind_a_slow_write),
    Focus(faults.overwritten_proposals),
    Focus(faults.leader_with_a_stalled_disk),
    Focus(change_address_while_down),
    Focus(simple.crash, changes_members=True),
    Focus(faults.removal_before_disks_stall),
    Focus(compound.interrupted_snapshot),
    Focus(faults.removal_before_an_election),
    Focus(faults.restart_after_a_join_and_a_removal),
    Focus(faults.unnoticed_loss_of_the_role, has_reader=True),
    Focus(faults.unnoticed_loss_during_changes, changes_members=True, has_reader=True),
)


class Repeater(Actor):
    """Executes one fault again and again. The cluster has a moment to recover before each."""

    def __init__(self, context: RunContext, fault: Fault) -> None:
        super().__init__(context)
        self._fault = fault

    async def run(self) -> None:
        context, random = self.context, Random(f"{self.context.config.seed}/repetitions")
        await sleep_until_end(context, 0.5)
        while not context.over:
            name = self._fault.__name__.replace("_", " ")
            await context.run_and_count(name, context.faults, self._fault(context, random))
            await sleep_until_end(context, random.uniform(0.3, 1))
        context.heal()


def run_seed(seed: int, *, trace: Trace | None = None) -> RunReport:
    """Execute the run of `seed` and return its report."""
    focus = FOCUSES[seed % len(FOCUSES)]
    size = Random(f"{seed}/size").choice([3, 3, 5])
    config = replace(
        draw_run_config(seed, size=size, seconds=6),
        clients=2,
        operations_per_second=10,
        fault_interval=0.1,
        change_interval=0.3,
    )

    def create_actors(context: RunContext) -> list[Actor]:
        context.cluster.observers.append(RemovalChecker(context.is_lost))
        clients = workload_clients(context)
        return [
            Supervisor(context),
            *clients,
            NewLeaderClient(context, "greeter"),
            Repeater(context, focus.fault),
            *([ConfirmedReader(context, "regular")] if focus.has_reader else []),
            *([MembershipNemesis(context)] if focus.changes_members else []),
            FinalChecks(context, clients[0]),
        ]

    return run(config, KeyValueWorkload(), faults=(), actors=create_actors, trace=trace)
