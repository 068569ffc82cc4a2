"""Crash a node at each `await`, or in each disk write, one per run, while entries are committed."""

from __future__ import annotations

import argparse
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress

from raftify.errors import RaftifyError
from raftify.settings.config import Config
from raftify.testing.invariants import AllInvariants
from raftify.testing.simulation import SimulatedCluster, SimulatedNode, simulate
from tests.support.arguments import count, natural
from tests.support.machines import Tally

CONFIG = Config(snapshot_keep_entries=1)

#: Schedules the crash of a node at its `await` or disk write with this number.
Schedule = Callable[[SimulatedNode, int], None]


def crash_at(point: int, schedule: Schedule, *, leads: bool, seed: int = 0) -> bool:
    """Crash the leader or a follower at `point` while entries are proposed.

    Checks that no acknowledged entry is lost or applied twice. Returns False if the proposals
    finished before the crash.
    """
    crashed: list[bool] = []

    async def scenario(cluster: SimulatedCluster[Tally]) -> None:
        await cluster.start(3, first_leader=1)
        leader = await cluster.leader()
        follower = next(node for node in cluster.nodes.values() if node is not leader)
        victim = leader if leads else follower
        schedule(victim, point)
        acknowledged = []
        for number in range(3):
            with suppress(RaftifyError):
                await leader.raft.propose(f"e{number}".encode(), timeout=1)
                acknowledged.append(f"e{number}")
                if number == 1:
                    await victim.raft.admin.make_snapshot(timeout=1)
        crashed.append(not victim.running)
        victim.cancel_crash()
        if not victim.running:
            victim.start()
        await cluster.converge()
        for node in cluster.nodes.values():
            assert set(acknowledged) <= set(node.machine.order)
            assert not node.machine.twice()

    simulate(scenario, machine=Tally, seed=seed, config=CONFIG, observers=[AllInvariants()])
    return crashed[0]


def at_await(*, power_lost: bool) -> Schedule:
    """Return a function that schedules a crash between two callbacks of a node."""
    return lambda node, point: node.crash_after(point, power_lost=power_lost)


def in_write(*, power_lost: bool) -> Schedule:
    """Return a function that schedules a crash during a disk write of a node."""
    return lambda node, point: node.crash_in_write(point, power_lost=power_lost)


def sweep(schedule: Schedule, *, leads: bool, limit: int, seed: int = 0) -> int:
    """Crash at point 0, 1, 2, ... in separate runs, until a run has no crash. Return their number.

    Stops after `limit` runs.
    """
    for point in range(limit):
        if not crash_at(point, schedule, leads=leads, seed=seed):
            return point
    return limit


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the sweep with several seeds. Print the number of crashes."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.testing.simulation.crash_sweep", description=__doc__
    )
    parser.add_argument("--seeds", type=count, default=20, help="number of seeds")
    parser.add_argument("--first", type=natural, default=0, help="first seed")
    given = parser.parse_args(arguments)
    crashes: Counter[str] = Counter()
    for seed in range(given.first, given.first + given.seeds):
        for leads in (True, False):
            for power_lost in (True, False):
                for make in (at_await, in_write):
                    name = f"{make.__name__}, {'power lost' if power_lost else 'kill -9'}"
                    crashes[name.replace("_", " ")] += sweep(
                        make(power_lost=power_lost), leads=leads, limit=2000, seed=seed
                    )
    print("crashes, all survived: " + "; ".join(f"{n} {k}" for k, n in crashes.items()))  # noqa: T201


if __name__ == "__main__":
    main()
