"""A user's scenarios and fault runs work with typed entries, queries and results."""

from __future__ import annotations

from random import Random
from typing import Any

import pytest

from raftify import AbstractStateMachine, Config
from raftify.testing.fault_injection import Workload, run_seed
from raftify.testing.history import History, Model, Recorder, check
from raftify.testing.invariants import AllInvariants
from raftify.testing.simulation import SimulatedCluster, simulate
from tests.support.typed_counter import Add, GetTotal, Total, TypedCounter

pytestmark = pytest.mark.slow


class CounterModel(Model[int]):
    def initial(self) -> int:
        return 0

    def apply(self, state: int, operation: Add) -> tuple[int, Total]:
        total = state + operation.amount
        return total, Total(total)


class CounterWorkload(Workload):
    def state_machine(self, random: Random) -> TypedCounter:
        return TypedCounter()

    def draw_write(self, random: Random, number: int) -> Add:
        return Add(random.randint(1, 9))

    def draw_read(self, random: Random) -> Add:
        return Add(0)

    def encode(self, operation: Add, number: int) -> Add:
        return operation

    def encode_query(self, operation: Add) -> GetTotal:
        return GetTotal()

    def read(self, machine: AbstractStateMachine, operation: Add) -> Total:
        assert isinstance(machine, TypedCounter)
        return Total(machine.total)

    def models(self, history: History) -> list[tuple[Model[Any], History]]:
        return [(CounterModel(), history)]


def test_a_scenario_records_typed_results() -> None:
    recorder = Recorder()

    async def scenario(cluster: SimulatedCluster[TypedCounter]) -> None:
        await cluster.start(3)
        for amount in (2, 3, 4):
            leader = await cluster.leader()
            with recorder.call("writer", Add(amount)) as call:
                call.ok(await leader.raft.propose(Add(amount)))
            leader.crash()
            await cluster.leader()
            leader.start()
        joined = await cluster.join()
        assert await joined.raft.query(GetTotal()) == Total(9)

    config = Config(snapshot_entries=3, snapshot_keep_entries=1)
    simulate(scenario, machine=TypedCounter, seed=1, config=config, observers=[AllInvariants()])
    check(recorder.history(), CounterModel()).assert_linearizable()


def test_a_workload_proposes_typed_entries() -> None:
    report = run_seed(seed=1, workload=CounterWorkload(), size=3, seconds=5)
    assert report.operations["ok"] > 0


def test_a_workload_can_propose_entries_that_apply_rejects() -> None:
    """The last writes of the run took such an answer for a cluster that had not recovered."""

    class Rejections(CounterWorkload):
        def draw_write(self, random: Random, number: int) -> Add:
            return Add(-1)

    report = run_seed(seed=1, workload=Rejections(), size=3, seconds=2)
    assert report.operations["RejectEntry"] > 0
