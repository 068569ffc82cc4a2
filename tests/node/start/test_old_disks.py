"""`Raft.open` with the data of a removed node, and with copied data directories."""

from __future__ import annotations

import asyncio
import logging
import shutil
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from raftify import Config, LmdbStorage, Raft
from raftify.api.creation import open_storage
from raftify.errors import (
    CommittedLogConflict,
    DeadlineExceeded,
    NodeRemoved,
    PeerRejected,
    StorageFull,
)
from raftify.storage.records.store import RecordStorage
from raftify.storage.snapshot_files import RestartFiles
from raftify.testing.simulation import SimulatedCluster
from raftify.wire.report import RunningState
from tests.support.inspection import inside
from tests.support.lifecycle import (
    Journal,
    Machine,
    add_machines,
    can_write,
    ready,
    set_known,
    start,
    voters,
    with_machines,
)


@pytest.mark.slow
@with_machines()
async def test_a_removed_node_joins_again_only_with_rejoin(
    cluster: SimulatedCluster[Journal],
) -> None:
    a, b, c = add_machines(cluster)
    await start(a, b, c)
    await a.raft.change_config(remove=[2])
    await b.ended()
    assert isinstance(b.failure, NodeRemoved)
    with pytest.raises(NodeRemoved, match="--rejoin or rejoin=True"):
        b.start()
    b.rejoin = True
    await start(b)
    assert b.id == 4
    assert voters(a) == {"n1", "n2", "n3"}


@pytest.mark.slow
@with_machines()
async def test_a_copied_directory_joins_with_a_new_id(cluster: SimulatedCluster[Journal]) -> None:
    """An operator copies B's directory to D and starts both."""
    a, b, c, d = add_machines(cluster, "ABCD", known="ABC")
    await start(a, b, c)
    await b.stop()
    d.storage.restore(b.storage.backup())
    await start(b, d)
    assert (b.id, d.id) == (2, 4)
    assert await can_write(d)


@pytest.mark.slow
@with_machines()
async def test_the_only_node_restored_from_a_backup_creates_no_cluster(
    cluster: SimulatedCluster[Journal],
) -> None:
    (a,) = add_machines(cluster, "A")
    await start(a)
    await a.stop()
    backup = a.storage.backup()
    await start(a)
    assert await can_write(a, "later")
    a.crash()
    a.storage.restore(backup)
    for _ in range(2):
        a.start()
        with pytest.raises(DeadlineExceeded, match="recover"):
            await a.raft.ready(timeout=20)
        assert not await can_write(a)
        a.crash()


@pytest.mark.slow
@with_machines()
async def test_no_acknowledged_write_is_lost_with_an_old_disk(
    cluster: SimulatedCluster[Journal],
) -> None:
    """B and C acknowledge writes while A is isolated; B's directory is replaced by an older backup;
    C stops, A returns."""
    a, b, c = add_machines(cluster)
    await start(a, b, c)
    await b.stop()
    backup = b.storage.backup()
    await start(b)
    cluster.network.isolate(a.name)
    await ready(b, c)
    assert await can_write(c, "acknowledged")
    c.crash()
    b.crash()
    b.storage.restore(backup)
    cluster.network.heal()
    b.start()
    await asyncio.sleep(20)
    assert not await can_write(a, "without it")
    c.start()
    await ready(a, b, c)
    await cluster.converge()
    assert all("acknowledged" in machine.machine.entries for machine in (a, b, c))


def recover(machine: Machine, address: str = "") -> None:
    """Run `raftify-cli recover` on the disk of a stopped machine."""
    storage = machine.storage.open()
    assert isinstance(storage, RecordStorage)
    storage.recover(address)
    storage.close()


@pytest.mark.slow
@with_machines()
async def test_recover_continues_with_all_data_of_the_survivor(
    cluster: SimulatedCluster[Journal],
) -> None:
    a, b, c = add_machines(cluster)
    await start(a, b, c)
    assert await can_write(a, "before")
    await cluster.converge()
    for machine in (a, b, c):
        machine.crash()
    recover(a)
    b.storage.wipe()
    c.storage.wipe()
    await start(a, b, c)
    assert "before" in c.machine.entries
    assert voters(a) == {"n1", "n2", "n3"}


@pytest.mark.slow
@with_machines()
async def test_old_members_stop_when_they_find_the_recovered_cluster(
    cluster: SimulatedCluster[Journal],
) -> None:
    """Two of three old members start again after `recover` on the third."""
    a, b, c = add_machines(cluster)
    await start(a, b, c)
    for machine in (a, b, c):
        machine.crash()
    recover(a)
    await start(a)
    assert await can_write(a)
    b.start()
    c.start()
    for old in (b, c):
        await old.ended()
        assert isinstance(old.failure, PeerRejected)
        assert "was recovered at n1:7000" in str(old.failure)
    await ready(a)
    assert await can_write(a)

    # A supervisor restarts them while the recovered node is down. They are a majority.
    a.crash()
    b.start()
    c.start()
    assert not await can_write(b)
    for old in (b, c):
        await old.ended()
        assert isinstance(old.failure, PeerRejected)

    # The operator decides that the recovery was a mistake, and deletes the files.
    a.storage.wipe()
    for old in (b, c):
        with closing(old.storage.open()) as storage:
            files = storage.restart_files()
            assert files is not None
            files.set_replaced("")
    await start(a, b, c)
    assert voters(a) == {"n1", "n2", "n3"}


@with_machines(logger=logging.getLogger("tests.start"))
async def test_an_old_member_with_a_full_disk_stops_and_warns_of_its_restart(
    cluster: SimulatedCluster[Journal],
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    def fail(files: RestartFiles, reason: str) -> None:
        raise StorageFull("no space for the file")

    a, b, c = add_machines(cluster)
    await start(a, b, c)
    for machine in (a, b, c):
        machine.crash()
    recover(a)
    await start(a)
    with monkeypatch.context() as patch:
        patch.setattr(RestartFiles, "set_replaced", fail)
        b.start()
        await b.ended()
    assert isinstance(b.failure, PeerRejected)
    assert "no space for the file" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("is_drill", [False, True])
@with_machines(logger=logging.getLogger("tests.start"))
async def test_a_working_majority_continues_beside_a_recovered_member(
    cluster: SimulatedCluster[Journal], is_drill: bool, caplog: pytest.LogCaptureFixture
) -> None:
    """The member was only down. With `is_drill`, it lists only its own address."""
    a, b, c = add_machines(cluster)
    await start(a, b, c)
    a.crash()
    await ready(b, c)
    assert await can_write(b, "acknowledged")
    recover(a)
    if is_drill:
        set_known([a], [a])
    a.start()
    await asyncio.sleep(20)
    assert (b.failure, c.failure) == (None, None)
    await b.stop()  # an election does not end the old cluster either
    await start(b)
    assert await can_write(c)
    assert not await can_write(a)
    assert "n1:7000 was recovered or restored as a new cluster" in caplog.text
    assert "If the recovery was a mistake, stop this node" in caplog.text
    a.crash()
    a.storage.wipe()
    await start(a)
    assert "acknowledged" in a.machine.entries


@pytest.mark.slow
@with_machines()
async def test_the_answer_of_a_follower_shows_that_the_old_cluster_works(
    cluster: SimulatedCluster[Journal],
) -> None:
    """The recovered node had never heard the leader itself, so the follower stopped for good."""
    a, b, c = add_machines(cluster)
    await start(a, b, c)
    a.crash()
    await ready(b, c)
    leader, follower = (b, c) if b.leads else (c, b)
    for old in (b, c):
        cluster.network.cut(a.name, old.name, both_ways=True)
    recover(a)
    await start(a)
    assert await can_write(a, "new")
    cluster.network.reconnect(a.name, follower.name)
    await cluster.until(lambda: not a.leads)
    await leader.stop()
    await asyncio.sleep(15)
    assert follower.failure is None
    await start(leader)
    assert await can_write(follower)


@pytest.mark.slow
@pytest.mark.parametrize("is_mistake", [True, False])
@with_machines()
async def test_a_working_majority_continues_if_the_recovered_member_has_led(
    cluster: SimulatedCluster[Journal], is_mistake: bool
) -> None:
    """The network has separated them. Only an operator can choose one of the two clusters."""
    a, b, c = add_machines(cluster)
    await start(a, b, c)
    a.crash()
    await ready(b, c)
    for old in (b, c):
        cluster.network.cut(a.name, old.name, both_ways=True)
    recover(a)
    await start(a)
    assert await can_write(a, "new")
    assert await can_write(b, "old")
    cluster.network.heal()
    await cluster.until(lambda: not a.leads or any(old.failure for old in (b, c)))
    assert (b.failure, c.failure) == (None, None)
    await b.stop()  # the cluster has no leader for a long time, and b forgets the last one
    await asyncio.sleep(15)
    assert c.failure is None
    await start(b)
    assert await can_write(c)
    with pytest.raises(DeadlineExceeded, match="raftify-cli set-aside"):
        await a.raft.ready(timeout=1)
    wrong = [a] if is_mistake else [b, c]
    for machine in wrong:
        machine.crash()
        machine.storage.wipe()
    await start(*wrong)
    await ready(a, b, c)
    for machine in (a, b, c):
        assert ("old" in machine.machine.entries) == is_mistake
        assert ("new" in machine.machine.entries) != is_mistake


@pytest.mark.slow
@with_machines()
async def test_a_larger_recovered_cluster_accepts_no_writes_beside_a_working_one(
    cluster: SimulatedCluster[Journal],
) -> None:
    a, b, c, d, e = machines = add_machines(cluster, "ABCDE", known="ABC")
    await start(a, b, c)
    a.crash()
    await ready(b, c)
    for new in (a, d, e):
        for old in (b, c):
            cluster.network.cut(new.name, old.name, both_ways=True)
    recover(a)
    await start(a, d, e)
    await cluster.until(lambda: len(voters(a)) == 3)
    cluster.network.heal()
    await asyncio.sleep(15)
    assert [await can_write(m, timeout=1) for m in machines] == [False, True, True, False, False]


@pytest.mark.slow
@with_machines()
async def test_old_members_stop_if_a_recovered_cluster_with_other_addresses_keeps_its_leader(
    cluster: SimulatedCluster[Journal],
) -> None:
    """The new cluster does not list the old members, so it does not trust their answers."""
    a, b, c, d, e = add_machines(cluster, "ABCDE", known="ABC")
    await start(a, b, c)
    a.crash()
    await ready(b, c)
    for new in (a, d, e):
        for old in (b, c):
            cluster.network.cut(new.name, old.name, both_ways=True)
    recover(a)
    set_known([a, d, e], [a, d, e])
    await start(a, d, e)
    await cluster.until(lambda: len(voters(a)) == 3)
    cluster.network.heal()
    await asyncio.sleep(40)
    assert [type(old.failure) for old in (b, c)] == [PeerRejected, PeerRejected]
    assert await can_write(a)


@pytest.mark.slow
@pytest.mark.parametrize("claims_address", [False, True])
@with_machines()
async def test_a_copy_that_was_recovered_elsewhere_changes_nothing(
    cluster: SimulatedCluster[Journal], claims_address: bool
) -> None:
    """An operator copies a directory to a test machine, runs `recover` there and starts it with the
    production list. With `claims_address`, the copy says that it has the address of a member."""
    a, b, c, test = add_machines(cluster, "ABCT", known="ABC")
    await start(a, b, c)
    await b.stop()
    test.storage.restore(b.storage.backup())
    await start(b)
    recover(test)
    test.start()
    await cluster.until(lambda: inside(test).state.running is RunningState.RUNNING)
    if claims_address:
        inside(test).state.setup = replace(inside(test).state.setup, address=b.address)
        inside(test).state.address = b.address
        for machine in (a, b, c):
            await inside(machine).api.discover(test.address, "recovered", timeout=1)
    await asyncio.sleep(30)
    assert all(machine.running for machine in (a, b, c))
    assert await can_write(a)
    assert voters(a) == {"n1", "n2", "n3"}


@pytest.mark.slow
@pytest.mark.parametrize("name", ["", "A"])
@with_machines(logger=logging.getLogger("tests.start"))
async def test_a_node_recovered_at_a_new_address_waits_until_the_old_members_stop(
    cluster: SimulatedCluster[Journal], name: str, caplog: pytest.LogCaptureFixture
) -> None:
    a, b, c = machines = add_machines(cluster)
    set_known([a], machines, name=name)
    await start(a, b, c)
    a.crash()
    a.address = "n1:7001"
    recover(a, a.address)
    set_known([a], machines, name=name)
    a.start()
    with pytest.raises(DeadlineExceeded, match="another cluster with the same name"):
        await a.raft.ready(timeout=20)
    assert "old members still run at n" in caplog.text
    assert not await can_write(a)
    assert await can_write(b)
    b.crash()
    assert not await can_write(a, timeout=20)
    c.crash()
    await ready(a)
    assert await can_write(a)


@pytest.mark.slow
@with_machines(logger=logging.getLogger("tests.start"))
async def test_a_disk_with_a_new_address_or_name_logs_what_has_changed(
    cluster: SimulatedCluster[Journal], caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "tests.start")
    a, b, c = machines = add_machines(cluster)
    set_known([a], machines, name="oslo")
    await start(a, b, c)
    a.crash()
    a.address = "n1:7001"
    set_known([a], machines, name="oslo")
    await start(a)
    await cluster.until(lambda: "moved from" in caplog.text)
    assert f"node {a.id} moved from n1:7000 to n1:7001" in caplog.text
    assert "changed its name" not in caplog.text

    a.crash()
    caplog.clear()
    set_known([a], machines, name="rome")
    await start(a)
    await cluster.until(lambda: "changed its name from oslo to rome" in caplog.text)
    assert "moved from" not in caplog.text


@pytest.mark.slow
@with_machines(logger=logging.getLogger("tests.start"))
async def test_fewer_old_members_are_only_reported(
    cluster: SimulatedCluster[Journal], caplog: pytest.LogCaptureFixture
) -> None:
    a, b, c = machines = add_machines(cluster)
    await start(a, b, c)
    for machine in machines:
        machine.crash()
    a.address = "n1:7001"
    recover(a, a.address)
    b.address = "n2:7001"
    b.storage.wipe()
    set_known([a, b], machines)
    await start(a, b)
    c.start()
    await cluster.until(lambda: "old members still run at n3:7000" in caplog.text)
    assert await can_write(a)


@pytest.mark.slow
@pytest.mark.parametrize("production", ["A", "ABC"])
@pytest.mark.parametrize("is_drill", [False, True])
@with_machines()
async def test_a_recovered_copy_accepts_writes_only_without_the_production_list(
    cluster: SimulatedCluster[Journal], production: str, is_drill: bool
) -> None:
    """The restore drill of the manual has only its own address as `cluster`."""
    *members, test = add_machines(cluster, production + "T", known=production)
    await start(*members)
    await members[0].stop()
    test.storage.restore(members[0].storage.backup())
    await start(members[0])
    recover(test, test.address)
    set_known([test], [test] if is_drill else members)
    test.start()
    await asyncio.sleep(20)
    assert await can_write(test) == is_drill
    for member in members:
        assert await can_write(member)


@pytest.mark.slow
@with_machines()
async def test_a_copy_and_its_original_never_lead_in_one_term(
    cluster: SimulatedCluster[Journal],
) -> None:
    """B's directory is copied to D, and both start; A reaches only B, C reaches only D."""
    a, b, c, d = add_machines(cluster, "ABCD", known="ABC")
    await start(a, b, c)
    for machine in (a, b, c):
        machine.crash()
    d.storage.restore(b.storage.backup())
    for one in (a, b):
        for other in (c, d):
            cluster.network.cut(one.name, other.name)
            cluster.network.cut(other.name, one.name)
    for machine in (a, b, c, d):
        machine.start()
    await ready(a, b)
    for _ in range(30):
        await asyncio.sleep(1)
        assert [m for m in (c, d) if m.leads] == []
    assert not await can_write(c)
    cluster.network.heal()
    await ready(a, b, c, d)
    assert (b.id, d.id) == (2, 4)


@pytest.mark.slow
@with_machines()
async def test_the_term_after_a_recovery_is_higher_than_all_earlier_ones(
    cluster: SimulatedCluster[Journal],
) -> None:
    """A program can use the term as a fencing token for another system."""
    a, b, c = add_machines(cluster)
    await start(a, b, c)
    a.crash()
    for _ in range(5):
        leader = await cluster.leader()
        await leader.raft.admin.step_down()
        await leader.raft.admin.campaign()
    latest = inside(await cluster.leader()).term
    assert latest > inside(a).term + 3
    b.crash()
    c.crash()
    recover(a)
    await start(a)
    assert inside(a).term > latest


def test_a_copy_with_a_log_conflict_is_not_set_aside(tmp_path: Path) -> None:
    """Otherwise the node would join, and the operator would not learn of the lost writes."""
    storage = LmdbStorage.create(tmp_path / "data")
    Raft.bootstrap(1, "127.0.0.1:7171", storage, Journal())
    storage.restart_files().set_conflict("entry 7 differs")
    storage.close()
    copy = shutil.copytree(tmp_path / "data", tmp_path / "copy")
    with pytest.raises(CommittedLogConflict):
        open_storage(copy, None, Config(), logging.getLogger(), rejoin=False).close()
    assert not (copy / "old-1").exists()
