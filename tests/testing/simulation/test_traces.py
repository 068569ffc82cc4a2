"""The text of traces: faults, calls and failures. Also error messages of the simulator."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest

from raftify.errors import ConfigError
from raftify.testing.simulation import (
    LinkConditions,
    SimulatedCluster,
    Trace,
    sequence_diagram,
    simulate,
)
from raftify.testing.simulation.observer import Failed, InjectedFault
from tests.support.machines import Tally

pytestmark = pytest.mark.slow


def traced(scenario: Callable[[SimulatedCluster[Tally]], object], seed: int = 0) -> Trace:
    """Return the trace of a run of `scenario` with three nodes."""
    trace = Trace()

    async def run(cluster: SimulatedCluster[Tally]) -> None:
        await cluster.start(3)
        done = scenario(cluster)
        if asyncio.iscoroutine(done):
            await done

    simulate(run, machine=Tally, seed=seed, trace=trace)
    return trace


def faults(trace: Trace) -> list[str]:
    return [event.what for event in trace.events() if isinstance(event, InjectedFault)]


def test_network_faults_are_in_the_trace() -> None:
    def scenario(cluster: SimulatedCluster[Tally]) -> None:
        network = cluster.network
        network.cut("n1", "n2")
        network.cut("n1", "n3", both_ways=True)
        network.reconnect("n1", "n2")
        network.isolate("n3")
        network.set_link("n2", "n1", LinkConditions(delay=0.5, loss=0.1, bytes_per_second=1000))
        network.set_conditions(LinkConditions(corrupt=0.25))
        network.heal()

    assert faults(traced(scenario)) == [
        "cut n1 -> n2",
        "cut n1 <-> n3",
        "reconnect n1 <-> n2",
        "isolate n3",
        "link n2 -> n1: delay 0.5, loss 0.1, bytes_per_second 1000",
        "all links: corrupt 0.25",
        "heal the network",
    ]


def test_node_and_disk_faults_are_in_the_trace() -> None:
    async def scenario(cluster: SimulatedCluster[Tally]) -> None:
        first, second, third = cluster.nodes.values()
        first.storage.room_bytes = 500
        first.storage.room_bytes = None
        first.storage.fail_writes = False  # no change, so no event
        second.disk_latency = 0.5
        second.disk_latency = 0.5
        second.crash(power_lost=False)
        third.crash_after(0)
        await third.ended()
        third.storage.stale_read()
        third.wipe()

    found = faults(traced(scenario))
    assert found[:6] == [
        "disk of n1: has space for 500 B",
        "disk of n1: has space again",
        "n2: a disk write takes 0.5 s",
        "n2 is killed",
        "n3 will crash after 0 callbacks",
        "n3 loses power",
    ]
    assert found[6].startswith("disk of n3: stale record: the ")
    assert found[7:] == ["disk of n3: is wiped", "wipe n3"]


def test_calls_and_results_are_in_the_trace() -> None:
    async def scenario(cluster: SimulatedCluster[Tally]) -> None:
        leader = await cluster.leader()
        assert await leader.raft.propose(b"mine") == b"mine:1"
        with pytest.raises(ConfigError):
            await leader.raft.propose(b"x", timeout=-1)
        async with cluster.client(leader.address) as client:
            await client.propose(b"yours")

    text = traced(scenario).text()
    assert "propose(b'mine')" in text
    assert ": b'mine:1' [" in text
    assert ": ConfigError [" in text
    assert "ProposeStream [b'yours'] [" in text
    assert "answer to ProposeStream [" in text


def test_a_failure_is_in_the_trace_and_the_diagram() -> None:
    async def scenario(cluster: SimulatedCluster[Tally]) -> None:
        await cluster.start(1)
        raise ValueError(f"nothing\nwas found at {object()}")

    trace = Trace()
    with pytest.raises(ValueError, match="nothing"):
        simulate(scenario, machine=Tally, seed=41, trace=trace)
    last = trace.events()[-1]
    assert isinstance(last, Failed)
    assert last.what == "ValueError: nothing was found at <object object at 0x...>"
    page = sequence_diagram(trace)
    assert "<h3>seed 41</h3>" in page
    assert "FAILED: ValueError: nothing was found" in page
    assert "<h3>by hand</h3>" in sequence_diagram(trace, "by hand")
    assert "<h3>simulation</h3>" in sequence_diagram(trace.events())


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda cluster: cluster.add_machines(0), "at least one voter: size is 0"),
        (lambda cluster: cluster.add_machines(3, first_leader=9), "first_leader=9 is not a voter"),
        (lambda cluster: cluster.network.cut("nX", "n1"), "unknown host 'nX'.* one of n1, n2, n3"),
        (lambda cluster: cluster.network.isolate("4"), "unknown host '4'"),
        (lambda cluster: cluster.network.reconnect("n1", "?"), "unknown host '\\?'"),
        (
            lambda cluster: cluster.network.set_link("n1", "?", LinkConditions()),
            "unknown host '\\?'",
        ),
    ],
)
def test_invalid_arguments_are_rejected(
    call: Callable[[SimulatedCluster[Tally]], object], message: str
) -> None:
    with pytest.raises(ConfigError, match=message):
        traced(call)


def test_a_timeout_reports_the_condition_and_the_state_of_the_nodes() -> None:
    async def leaderless(cluster: SimulatedCluster[Tally]) -> None:
        for node in list(cluster.nodes.values())[:2]:
            node.crash()
        await cluster.leader(5)

    async def never(cluster: SimulatedCluster[Tally]) -> None:
        await cluster.until(lambda: False, 5)

    with pytest.raises(TimeoutError, match="leader with a quorum after 5 s: n1"):
        traced(leaderless)
    with pytest.raises(TimeoutError, match=r"condition not met: .*never.*test_traces.py"):
        traced(never)


def test_a_hanging_scenario_reports_the_state_of_the_nodes() -> None:
    async def hangs(cluster: SimulatedCluster[Tally]) -> None:
        await cluster.start(1)
        await asyncio.Event().wait()

    with pytest.raises(TimeoutError, match="did not finish within 30 s of virtual time") as caught:
        simulate(hangs, machine=Tally, timeout=30)
    assert caught.value.__notes__[-1].startswith("n1 (node 1) is leader at term 2")


def test_a_hanging_scenario_reports_the_errors_that_no_code_has_handled() -> None:
    async def hangs(_: SimulatedCluster[Tally]) -> None:
        asyncio.get_running_loop().call_soon(lambda: 1 / 0)
        await asyncio.Event().wait()

    with pytest.raises(TimeoutError) as caught:
        simulate(hangs, machine=Tally, timeout=30)
    assert "ZeroDivisionError" in caught.value.__notes__[-1]
