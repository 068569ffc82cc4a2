"""Runs with the same seed are identical, also in other processes."""

from __future__ import annotations

import os
import subprocess
import sys
from functools import cache
from pathlib import Path

import pytest

from raftify.state_machine import AbstractStateMachine
from raftify.testing.simulation import SimulatedCluster, Trace, simulate
from raftify.testing.simulation.observer import Applied, Event, Persisted, Sent
from tests.testing.simulation.simulated_lives import run_seed

pytestmark = pytest.mark.slow


class Constant(AbstractStateMachine):
    """Has a constant state and returns a constant result."""

    async def apply(self, data: bytes) -> bytes:
        return b"done"

    async def snapshot(self) -> bytes:
        return b"nothing"

    async def restore(self, data: bytes) -> None:
        pass


ROOT = Path(__file__).resolve().parents[3]


@cache
def trace_of(seed: int) -> Trace:
    return run_seed(seed, Trace()).trace


def test_only_the_same_seed_gives_the_same_trace() -> None:
    first, other, second = trace_of(3), trace_of(4), run_seed(3, Trace()).trace
    pairs = zip(first.events(), second.events(), strict=False)
    assert [pair for pair in pairs if pair[0] != pair[1]] == []
    assert first.digest() == second.digest() != other.digest()


def digests_in_subprocess(seeds: list[int], hash_seed: str) -> list[str]:
    done = subprocess.run(
        [sys.executable, "-m", "tests.testing.simulation.simulated_lives", *map(str, seeds)],
        cwd=ROOT,
        env={**os.environ, "PYTHONHASHSEED": hash_seed},
        capture_output=True,
        text=True,
        check=True,
        timeout=120,
    )
    return done.stdout.split()


@pytest.mark.real
def test_the_trace_does_not_depend_on_the_process_or_string_hashes() -> None:
    here = [trace_of(seed).digest() for seed in (3, 4)]
    assert digests_in_subprocess([3, 4], "1") == here
    # In reverse order, to detect effects of a run on the next one.
    assert digests_in_subprocess([4, 3], "2") == here[::-1]


def digest_of(content: bytes, *, through_a_client: bool = False) -> str:
    """Return the digest of a run that proposes only `content`."""

    async def scenario(cluster: SimulatedCluster[Constant]) -> None:
        await cluster.start(3)
        if through_a_client:
            async with cluster.client() as client:
                await client.propose(content)
        else:
            await (await cluster.leader()).raft.propose(content)
        await cluster.converge()

    return simulate(scenario, machine=Constant, seed=1).trace.digest()


@pytest.mark.parametrize("through_a_client", [False, True])
def test_the_digest_covers_the_content_of_proposals(*, through_a_client: bool) -> None:
    """Number, sizes and times of the packets are the same. Only one byte of the content differs."""
    first, again, other = (
        digest_of(content, through_a_client=through_a_client)
        for content in (b"a" * 100 + b"x", b"a" * 100 + b"x", b"a" * 100 + b"y")
    )
    assert first == again
    assert first != other


def test_the_digest_covers_results() -> None:
    """So the digest shows if the results of a state machine depend on data outside of the log."""

    def digest_with(result: bytes) -> str:
        class Returning(Constant):
            async def apply(self, data: bytes) -> bytes:
                return result

        async def scenario(cluster: SimulatedCluster[Returning]) -> None:
            (node,) = await cluster.start(1)
            await node.raft.propose(b"x")

        return simulate(scenario, machine=Returning).trace.digest()

    assert digest_with(b"a") == digest_with(b"a") != digest_with(b"b")


def test_events_contain_a_fingerprint_of_their_content() -> None:
    """The first event that differs shows where two runs diverge that should be identical."""

    def events(content: bytes) -> list[Event]:
        async def scenario(cluster: SimulatedCluster[Constant]) -> None:
            (node,) = await cluster.start(1)
            async with cluster.client() as client:
                await client.propose(content)
            await node.raft.admin.make_snapshot()

        trace = Trace()
        simulate(scenario, machine=Constant, trace=trace)
        return trace.events()

    pairs = list(zip(events(b"x"), events(b"y"), strict=True))
    assert {type(one) for one, other in pairs if one != other} == {Applied, Persisted, Sent}
    assert all(type(one) is type(other) and one.time == other.time for one, other in pairs)


def test_debug_output_is_deterministic() -> None:
    """It once contained the memory address of the state machine."""
    kept: list[Constant] = []

    def machine() -> Constant:
        kept.append(Constant())  # so that the next one has another address
        return kept[-1]

    async def scenario(cluster: SimulatedCluster[Constant]) -> None:
        await cluster.start(1)
        async with cluster.client() as client:
            await client.admin.inspect()

    first, again = (simulate(scenario, machine=machine).trace.digest() for _ in range(2))
    assert first == again


def test_full_fault_run_is_the_same_in_another_process() -> None:
    """A run once had two different traces. This seed needs little time."""
    command = [sys.executable, "-m", "tests.robustness.simulation", "full", "--seed", "4"]
    runs = [
        subprocess.run(
            command,
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            capture_output=True,
            text=True,
            check=True,
            timeout=120,
        ).stdout
        for hash_seed in ("1", "2")
    ]
    digests = {line for run in runs for line in run.splitlines() if line.startswith("digest")}
    assert len(digests) == 1
