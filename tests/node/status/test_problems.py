"""HealthMonitor: conditions that stop a node or its cluster are logged. Runs in virtual time."""

from __future__ import annotations

import asyncio
import json
import logging
import re
import time
from pathlib import Path
from typing import Any, cast

import pytest

from raftify import Peer, Peers
from raftify.node.status import problems
from raftify.testing.simulation import SimulatedCluster
from raftify.testing.simulation.instrumentation import InstrumentedNode
from raftify.wire.report import Problem, ProblemKind, decode_report
from tests.support.inspection import inside
from tests.support.local_cluster import LocalCluster
from tests.support.machines import PlainTally, Tally
from tests.support.simulation import FEW_HEARTBEATS, simulated, start_proposal

LOG = logging.getLogger("tests.health")


def warnings(caplog: pytest.LogCaptureFixture, text: str) -> list[str]:
    """Return the warnings that contain `text`."""
    return [
        record.getMessage()
        for record in caplog.records
        if record.name == LOG.name
        and record.levelno == logging.WARNING
        and text in record.getMessage()
    ]


@pytest.mark.slow
@simulated(logger=LOG)
async def test_a_lost_quorum_is_reported_once_and_then_rarely(
    cluster: SimulatedCluster, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Before, nothing was logged as a warning after 40 s without a quorum."""
    monkeypatch.setattr(problems, "_REPEAT_SECONDS", 15)
    survivor, *others = cluster.running()
    for node in others:
        node.crash()
    await asyncio.sleep(15)
    (text,) = warnings(caplog, "this node has had no leader for")
    assert text.startswith(f"{survivor.address} (node {survivor.id}): ")
    assert all(f"{node.address} (node {node.id})" in text for node in others)
    assert len(survivor.raft.metrics().problems) == 1
    await asyncio.sleep(170)
    assert len(warnings(caplog, "this node has had no leader for")) == 3
    others[0].start()
    await cluster.leader()
    await asyncio.sleep(5)
    assert [others[1].address in problem.text for problem in survivor.raft.metrics().problems] == (
        [True] if survivor.leads else []
    )


@pytest.mark.slow
@simulated(logger=LOG)
async def test_a_follower_that_is_cut_off_logs_one_line(
    cluster: SimulatedCluster, caplog: pytest.LogCaptureFixture
) -> None:
    """It logged that no write is possible, and one line for each healthy member."""
    leader = await cluster.leader()
    follower = next(node for node in cluster.running() if node is not leader)
    cluster.network.isolate(follower.name)
    await asyncio.sleep(30)
    (text,) = warnings(caplog, f"(node {follower.id}): ")
    assert "either this node is cut off, or the others are down" in text


@pytest.mark.slow
@pytest.mark.parametrize("votes", [False, True], ids=["learner", "voter"])
@simulated(logger=LOG)
async def test_a_member_that_can_only_send_is_reported_on_both_sides(
    cluster: SimulatedCluster, votes: bool
) -> None:
    leader, other, node = (cluster.nodes[i] for i in (1, 2, 3))
    if not votes:
        await leader.raft.change_config(add_learners=[node.id])
    await cluster.wait_applied()
    for sender in (leader, other):
        cluster.network.cut(sender.name, node.name)
    await asyncio.sleep(9)
    assert ProblemKind.LEADER in [problem.kind for problem in node.raft.metrics().problems]
    found = [(problem.kind, problem.node_id) for problem in leader.raft.metrics().problems]
    assert (ProblemKind.SILENT_MEMBER, node.id) in found
    cluster.network.heal()


@pytest.mark.slow
@simulated(logger=LOG)
async def test_a_new_leader_does_not_report_members_with_which_it_had_no_contact_before(
    cluster: SimulatedCluster, caplog: pytest.LogCaptureFixture
) -> None:
    """Followers do not exchange messages while there is a leader."""
    await asyncio.sleep(15)  # three times the silence that is reported
    leader = await cluster.leader()
    await leader.raft.admin.transfer_leader()
    await asyncio.sleep(10)
    assert not warnings(caplog, "")


@pytest.mark.slow
@simulated(logger=LOG)
async def test_a_new_member_is_not_reported_immediately(
    cluster: SimulatedCluster, caplog: pytest.LogCaptureFixture
) -> None:
    leader = await cluster.leader()
    await asyncio.sleep(15)  # three times the silence that is reported
    await leader.raft.add_learner(9, "n9:7000", blocking=False)
    await asyncio.sleep(3)
    assert not warnings(caplog, "")
    await asyncio.sleep(5)
    (text,) = warnings(caplog, "n9:7000 (node 9) has not responded for")
    assert text.endswith((" 5 s", " 6 s"))


@pytest.mark.slow
@simulated(logger=LOG, raft_config=FEW_HEARTBEATS)
async def test_a_member_logs_its_own_degradation_once_and_then_its_end(
    cluster: SimulatedCluster, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, LOG.name)
    node = cluster.nodes[3]
    for offset in (60, 0, 60, 0):
        inside(node).part(InstrumentedNode).wall_clock_offset = offset
        await asyncio.sleep(7)
        kinds = [(p.kind, p.is_warning, p.is_degradation) for p in node.raft.metrics().problems]
        assert kinds == [("clock", True, True)] * bool(offset)
    (text,) = warnings(caplog, "")
    label = f"{node.address} (node 3)"
    assert text.startswith(f"{label}: the wall clock of {label} differs")
    assert "has ended" not in caplog.text
    await asyncio.sleep(30)
    assert caplog.text.count("(node 3): the problem with the degraded clock has ended") == 1


class Hanging(Tally):
    async def apply(self, data: bytes) -> bytes:
        if data == b"hang":
            await asyncio.Event().wait()
        return await super().apply(data)


@pytest.mark.slow
@simulated(1, machine=Hanging, logger=LOG)
async def test_a_hanging_apply_is_reported(
    cluster: SimulatedCluster, caplog: pytest.LogCaptureFixture
) -> None:
    leader = await cluster.leader()
    start_proposal(leader, b"hang")
    await asyncio.sleep(20)
    (text,) = warnings(caplog, "`apply` of the state machine has not returned for 1")
    assert "no entry is applied meanwhile" in text
    (text,) = warnings(caplog, f"`apply` of entry {leader.raft.metrics().last_index} has run for 1")
    assert "test_problems.py, line" in text
    leader.crash()


@pytest.mark.slow
@simulated(machine=PlainTally, logger=LOG)
async def test_a_degraded_follower_logs_its_stuck_entry_at_once(
    cluster: SimulatedCluster, caplog: pytest.LogCaptureFixture
) -> None:
    await cluster.converge()
    cluster.nodes[2].stall(disk=False)
    await cluster.nodes[1].raft.propose(b"x")
    await asyncio.sleep(6)
    index = cluster.nodes[1].raft.metrics().last_index
    assert len(warnings(caplog, f"`apply` of entry {index} has run for")) == 1
    (text,) = warnings(caplog, "has a stuck state machine")
    assert text.count("(node 2)") == 1
    cluster.nodes[2].unstall()


@pytest.mark.slow
@simulated(logger=LOG)
async def test_repeated_delays_of_the_event_loop_are_logged_rarely(
    cluster: SimulatedCluster, caplog: pytest.LogCaptureFixture
) -> None:
    """Before, each delay was logged: 78 of 99 lines of a server on a busy machine."""
    node = await cluster.leader()

    async def pause(seconds: float) -> int:
        node.freeze()
        await asyncio.sleep(seconds)
        node.resume()
        await asyncio.sleep(2)
        return len(warnings(caplog, "the event loop was blocked"))

    assert [await pause(1) for _ in range(10)] == [1] * 10
    assert await pause(5) == 2
    await asyncio.sleep(70)
    assert await pause(1) == 3
    await asyncio.sleep(70)
    assert await pause(1) == 3


@pytest.mark.slow
@pytest.mark.real
async def test_a_blocked_event_loop_is_reported(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Before, the log did not say why the leader lost its leadership."""
    async with LocalCluster(tmp_path) as cluster:
        node = await cluster.bootstrap()
        time.sleep(1)  # noqa: ASYNC251 - the mistake of the program
        metrics = await node.raft.wait(10).until(lambda m: bool(m.problems))
        (problem,) = metrics.problems
        assert re.match(r"the event loop was blocked for (0\.9|1\.\d) s", problem.text)
        assert problem.text in caplog.text


@pytest.mark.slow
@simulated(logger=LOG)
async def test_the_log_names_the_machine_first(
    cluster: SimulatedCluster, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, LOG.name)
    old = await cluster.leader()
    async with cluster.client() as client:
        await client.set_peers(
            Peers(Peer(n.id, n.address, name=f"m{n.id}") for n in cluster.running())
        )
    await cluster.wait_applied()
    old.crash()
    new = await cluster.leader()
    assert f"m{new.id} (node {new.id}) became leader at term " in caplog.text
    assert f"m{new.id} (node {new.id}) lost leader m{old.id} (node {old.id}) at" in caplog.text


@simulated(1)
async def test_a_program_cannot_report_in_the_name_of_the_node(cluster: SimulatedCluster) -> None:
    """A bug report keeps the texts of the node, and `status` hides some of them."""
    raft = (await cluster.leader()).raft
    raft.state_machine().problems = [
        Problem(ProblemKind.DISK, "private", is_degradation=True),
        Problem(ProblemKind.SILENT_MEMBER, "private", node_id=7),
        Problem.of_program("leader", "private"),
        Problem.of_program("cache", "private", is_warning=True),
    ]
    metrics = await raft.wait(5).until(lambda metrics: bool(metrics.problems))
    assert {(p.kind, p.node_id, p.is_degradation) for p in metrics.problems} == {
        ("program", 1, False)
    }
    found = {problem.name: problem.is_warning for problem in metrics.problems}
    assert found == {"disk": False, "silent member": False, "leader": False, "cache": True}


@pytest.mark.slow
@simulated(1, logger=LOG)
async def test_a_problem_keeps_its_start_while_its_text_changes(
    cluster: SimulatedCluster, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, LOG.name)
    raft = (await cluster.leader()).raft
    for percent in (90, 95):
        raft.state_machine().problems = [Problem.of_program("cache", f"{percent} % full")]
        await asyncio.sleep(5)
    (problem,) = raft.metrics().problems
    assert problem.text == "95 % full"
    assert 8 < (problem.seconds or 0) <= 10
    raft.state_machine().problems = ()
    await cluster.until(lambda: "the problem with the cache has ended" in caplog.text)
    assert caplog.text.count("% full") == 1


@simulated(1)
async def test_problems_with_one_name_are_all_reported(cluster: SimulatedCluster) -> None:
    raft = (await cluster.leader()).raft
    raft.state_machine().problems = [
        Problem.of_program("cache", "full"),
        Problem.of_program("cache", "old", is_warning=cast("Any", 1)),
        Problem.of_program("cache", "slow"),
        Problem.of_program("cache", "full"),
    ]
    await raft.wait(5).until(lambda metrics: bool(metrics.problems))
    report = decode_report(json.dumps(raft.admin.inspect().as_dict()))
    assert [(p.text, p.is_warning) for p in report.problems] == [
        ("full; slow", False),
        ("old", True),
    ]


@simulated(1)
async def test_a_problem_of_another_type_does_not_stop_the_node(cluster: SimulatedCluster) -> None:
    raft = (await cluster.leader()).raft
    raft.state_machine().problems = {"cache": "the cache is full"}  # type: ignore[assignment]
    metrics = await raft.wait(5).until(lambda metrics: bool(metrics.problems))
    assert "has 'cache': use `Problem.of_program`" in metrics.problems[0].text


class Reporting(Tally):
    """A test can replace `problems` in this class, also by a property."""


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (None, "is None: assign a list"),
        (Problem.of_program("cache", "full"), "assign a list"),
        ("full", "is 'full': assign a list"),
        (iter(()), "assign a list"),
        ([Problem.of_program("cache", cast("Any", OSError()))], "`text` is OSError()"),
        ([Problem.of_program(cast("Any", []), "full")], "`name` is []"),
        ([Problem.of_program("cache", cast("Any", ["full"]))], "`text` is ['full']"),
        ([Problem.of_program(cast("Any", 5), "full")], "`name` is 5"),
        (property(lambda _: 1 / 0), "raised ZeroDivisionError"),
    ],
)
@simulated(1, machine=Reporting)
async def test_an_invalid_attribute_is_a_problem_until_it_is_corrected(
    cluster: SimulatedCluster, value: object, text: str
) -> None:
    raft = (await cluster.leader()).raft
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Reporting, "problems", value)
        await raft.wait(5).until(lambda metrics: bool(metrics.problems))
        (problem,) = decode_report(json.dumps(raft.admin.inspect().as_dict())).problems
    assert (problem.name, problem.is_warning) == ("attribute `problems`", False)
    assert text in problem.text
    await raft.wait(5).until(lambda metrics: not metrics.problems)
    await raft.propose(b"a")
