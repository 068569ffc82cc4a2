"""The time of the cluster follows the wall clocks of a majority."""

import asyncio

import pytest

from raftify import QueryFailed, Rejected
from raftify.core.types import ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2
from raftify.testing.simulation import simulate
from tests.api.client.test_cluster_identity import recover
from tests.features.time.diaries import YEAR, Diary, clock_problems, lines_of, time_error, time_of
from tests.node.calls.repeated.test_callers import restore, take_backup
from tests.support.simulation import simulated, stop_all

pytestmark = pytest.mark.slow


EXACT = pytest.approx(0, abs=0.1)


def set_all_clocks(cluster, ahead):
    for node in cluster.nodes.values():
        node.set_wall_clock(ahead=ahead)


@pytest.mark.parametrize("ahead", [3600, -3600, 10 * YEAR, -40 * YEAR])
@pytest.mark.parametrize("node_id", [1, 2], ids=["leader", "follower"])
@simulated(machine=Diary)
async def test_one_wrong_clock_changes_nothing_and_is_reported(cluster, node_id, ahead):
    client = cluster.client()
    wrong = cluster.nodes[node_id]
    wrong.set_wall_clock(ahead=ahead)
    await asyncio.sleep(20)
    assert await time_error(cluster, client) == EXACT
    assert time_of(await wrong.raft.query(b"now")) - cluster.now == EXACT
    assert [each.node_id for each in clock_problems(wrong)] == [node_id]


@pytest.mark.parametrize("ahead", [0, 0.2, -0.2])
@simulated(machine=Diary)
async def test_the_time_is_that_of_a_leader_whose_clock_agrees_with_the_majority(cluster, ahead):
    client = cluster.client()
    cluster.nodes[1].set_wall_clock(ahead=ahead)
    await asyncio.sleep(20)
    for _ in range(20):
        await asyncio.sleep(0.03)
        began = cluster.now
        time = time_of(await client.propose(b"x")) - ahead
        assert began - 1e-5 <= time <= cluster.now + 1e-5


@simulated(machine=Diary)
async def test_a_clock_that_drifts_moves_the_time_by_at_most_a_quarter_second(cluster):
    client = cluster.client()
    for step in range(1, 13):
        cluster.nodes[1].set_wall_clock(ahead=step / 5)
        await client.admin.transfer_leader(step % 2 + 1)
        await asyncio.sleep(1)
        assert -0.1 < await time_error(cluster, client) <= 0.25


@pytest.mark.parametrize("ahead", [1.9, -1.9])
@simulated(machine=Diary)
async def test_a_clock_that_is_too_little_wrong_for_a_warning_changes_nothing(cluster, ahead):
    cluster.nodes[1].set_wall_clock(ahead=ahead)
    await asyncio.sleep(5)
    assert await time_error(cluster, cluster.client()) == EXACT


@simulated(machine=Diary)
async def test_a_read_has_the_present_time_and_no_random_values(cluster):
    client = cluster.client()
    await client.propose(b"x")
    await asyncio.sleep(30)
    assert time_of(await client.query(b"now")) - cluster.now == EXACT
    seconds = await cluster.nodes[2].raft.read(lambda diary: diary.now.timestamp())
    assert time_of(str(seconds)) - cluster.now == EXACT
    with pytest.raises(QueryFailed, match="ConfigError"):
        await client.query(b"uuid")


@pytest.mark.parametrize("wrong_id", [1, 2, 3])
@pytest.mark.parametrize("ahead", [-30 * YEAR, YEAR])
def test_the_first_entry_after_a_night_has_the_new_time(wrong_id, ahead):
    async def scenario(cluster):
        await cluster.start(3, first_leader=1)
        await cluster.client().propose(b"x")
        for node in cluster.running():
            node.crash()
        cluster.nodes[wrong_id].set_wall_clock(ahead=ahead)
        await asyncio.sleep(50_000)
        for node in cluster.nodes.values():
            node.start()
        assert await time_error(cluster, cluster.client()) == EXACT

    simulate(scenario, machine=Diary, timeout=1e6)


@simulated(machine=Diary)
async def test_a_leader_that_has_just_started_waits_for_no_probe(cluster):
    fresh = cluster.nodes[2]
    await fresh.stop()
    fresh.start()
    await fresh.raft.ready()
    await cluster.nodes[1].raft.admin.transfer_leader(fresh.id)
    began = cluster.now
    assert await time_error(cluster, fresh.raft) == EXACT
    assert cluster.now - began < 0.05


@simulated(machine=Diary)
async def test_a_member_that_is_down_and_a_wrong_clock_do_not_stop_the_time(cluster):
    cluster.nodes[3].crash()
    for ahead in (YEAR, -YEAR):
        cluster.nodes[1].set_wall_clock(ahead=ahead)
        await asyncio.sleep(20)
        assert await time_error(cluster, cluster.nodes[1].raft) == EXACT


@simulated(machine=Diary)
async def test_a_restart_with_two_faults_is_behind_until_the_third_member_returns(cluster):
    """This is a limit of the design: two clocks cannot show which of them is wrong."""
    client = cluster.client()
    await client.propose(b"x")
    for node in cluster.running():
        node.crash()
    await asyncio.sleep(1000)
    cluster.nodes[1].set_wall_clock(ahead=-30 * YEAR)
    cluster.nodes[1].start()
    cluster.nodes[2].start()
    assert await time_error(cluster, client) == pytest.approx(-1000, abs=10)
    cluster.nodes[3].start()
    await asyncio.sleep(3)
    assert await time_error(cluster, client) == EXACT


@simulated(machine=Diary)
async def test_a_joint_configuration_needs_a_majority_of_both_halves(cluster):
    leader = cluster.nodes[1]
    changes = (ConfChangeSingle(ConfChangeType.ADD_LEARNER_NODE, i) for i in (2, 3))
    change = ConfChangeV2(transition=ConfChangeTransition.EXPLICIT, changes=tuple(changes))
    await leader.raft.change_config(change)
    leader.set_wall_clock(ahead=YEAR)  # it is the only voter of one half
    await asyncio.sleep(10)
    assert await time_error(cluster, leader.raft) == EXACT


@simulated(machine=Diary)
async def test_the_time_is_slower_while_most_clocks_are_behind(cluster):
    client = cluster.client()
    await client.propose(b"x")
    set_all_clocks(cluster, -3)
    for _ in range(200):
        await asyncio.sleep(0.05)
        await client.propose(b"x")
    assert await time_error(cluster, client) == pytest.approx(-1.1, abs=0.3)
    await asyncio.sleep(30)
    assert await time_error(cluster, client) == pytest.approx(-3, abs=0.1)
    times = [*map(time_of, await lines_of(cluster))]
    assert times == sorted(times)


# -- a wrong majority ---------------------------------------------------------------------------


async def move_ahead(cluster, client):
    """Let all clocks be ten years ahead for one entry."""
    set_all_clocks(cluster, 10 * YEAR)
    await asyncio.sleep(3)
    assert await time_error(cluster, client) == pytest.approx(10 * YEAR, abs=1)
    set_all_clocks(cluster, 0)
    await asyncio.sleep(3)


@simulated(machine=Diary)
async def test_an_operator_sets_the_time_back(cluster):
    client = cluster.client()
    with pytest.raises(Rejected):
        await client.admin.reset_time()
    await move_ahead(cluster, client)
    assert "reset-time" in clock_problems(cluster.nodes[1])[-1].text
    assert await time_error(cluster, client) > 9 * YEAR

    resetting = asyncio.create_task(client.admin.reset_time())
    while not resetting.done():
        await client.propose_many([b"x"] * 3)
    assert await resetting == pytest.approx(10 * YEAR, abs=1)
    await asyncio.sleep(30)
    assert clock_problems(cluster.nodes[1]) == []
    for node_id in (2, 3, 1):
        await client.admin.transfer_leader(node_id)
        assert await time_error(cluster, client) == EXACT


@simulated(machine=Diary)
async def test_the_time_stays_while_most_clocks_are_still_ahead(cluster):
    client = cluster.client()
    set_all_clocks(cluster, YEAR)
    await asyncio.sleep(3)
    cluster.nodes[1].set_wall_clock(ahead=0)
    await asyncio.sleep(3)
    with pytest.raises(Rejected):
        await client.admin.reset_time()


@pytest.mark.parametrize("source", ["log", "snapshot", "restart"])
@simulated(machine=Diary, snapshot_keep_entries=1)
async def test_an_absent_member_does_not_bring_the_wrong_time_back(cluster, source):
    client = cluster.client()
    absent = cluster.nodes[3]
    await move_ahead(cluster, client)
    cluster.network.isolate(absent.name)
    await client.admin.reset_time()
    await client.propose_many([b"x"] * 10)
    if source == "snapshot":
        await client.admin.make_snapshot()
    await asyncio.sleep(20)
    cluster.heal()
    await cluster.converge()
    if source == "restart":
        absent.crash()
        absent.start()
        await cluster.converge()
    elif source == "snapshot":
        await asyncio.sleep(1)  # for new probes: a delayed one lets a clock look early
    await client.admin.transfer_leader(absent.id)
    assert await time_error(cluster, client) == EXACT


# -- restore and recover ------------------------------------------------------------------------


@pytest.mark.parametrize("ahead", [0, -3600], ids=["correct clock", "clock in the past"])
@pytest.mark.parametrize("repair", ["restore", "recover"])
@simulated(machine=Diary, invariants=False)
async def test_a_repaired_cluster_has_the_old_values_and_continues(
    cluster, tmp_path, repair, ahead
):
    node = cluster.nodes[1]
    await node.raft.propose(b"x")
    await node.raft.admin.make_snapshot()
    await node.raft.propose_many([b"x"] * 2)
    before = [*await lines_of(cluster)]
    backup = await take_backup(node, tmp_path)
    await stop_all(cluster)
    await asyncio.sleep(100)
    node.set_wall_clock(ahead=ahead)
    if repair == "restore":
        restore(node, backup)
    else:
        recover(node)
        node.start()
    await cluster.leader()
    error = await time_error(cluster, node.raft)
    assert node.machine.lines[:-1] == before
    assert time_of(node.machine.lines[-1]) >= time_of(before[-1])
    assert error == (pytest.approx(-100, abs=5) if ahead else EXACT)
