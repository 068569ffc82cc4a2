"""The time and the random values of SQL are equal on all members, and in each replay."""

from __future__ import annotations

import asyncio
import logging
import sqlite3
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from raftify import ApplyFailed, ConfigError, MemStorage, Raft, RejectEntry, SqliteStateMachine
from raftify.errors import StateMachineError
from raftify.features.releases import Releases
from raftify.testing.simulation import SimulatedCluster, SimulatedNode
from raftify.testing.simulation.instrumentation import WALL_CLOCK_START
from raftify.transport.run import FIRST_WINDOW
from tests.support.inspection import inside
from tests.support.ports import free_address
from tests.support.simulation import follower, simulated, start_with

pytestmark = pytest.mark.slow


Cluster = SimulatedCluster[Any]
COLUMNS = "strftime('%s', at), token, number, day"


class Events(SqliteStateMachine):
    """Each entry adds a row and returns it. b"fail" and b"reject" end after the insert."""

    schema = """CREATE TABLE events (
        at DEFAULT CURRENT_TIMESTAMP, token DEFAULT (hex(randomblob(8))), number, day);
    CREATE TRIGGER fill AFTER INSERT ON events BEGIN
        UPDATE events SET number = random(), day = julianday('now') WHERE rowid = new.rowid;
    END"""
    restores = 0

    def apply(self, data: bytes) -> bytes:
        self.db.execute("INSERT INTO events DEFAULT VALUES")
        if data == b"fail":
            raise KeyError(data)
        if data == b"reject":
            raise RejectEntry("no")
        return self.rows()[-1]

    def rows(self) -> list[bytes]:
        rows = self.db.execute(f"SELECT {COLUMNS} FROM events ORDER BY rowid")
        return [" ".join(map(str, row)).encode() for row in rows]

    def query(self, data: bytes) -> bytes:
        return str(self.db.execute(data.decode()).fetchone()[0]).encode()

    def read_snapshot(self, file: Any) -> None:
        self.restores += 1
        super().read_snapshot(file)


def release(step: str, base: type[Events] = Events) -> type[Events]:
    def migrate(self: Events) -> None:
        self.db.executescript(step)

    return type("Next", (base,), {"machine_version": 2, "migrate": migrate})


async def roll_out(cluster: Cluster, kind: type[Events]) -> None:
    for node in cluster.running():
        await node.stop()
        start_with(node, kind)
    await asyncio.sleep(5)


async def rows_of(cluster: Cluster) -> list[bytes]:
    """Return the rows, after a comparison of the whole states of the members."""
    await cluster.converge()
    assert len({node.machine.dump() for node in cluster.running()}) == 1
    return list(cluster.running()[0].machine.rows())


def age(cluster: Cluster, seconds: bytes) -> float:
    return WALL_CLOCK_START + cluster.now - int(seconds)


@simulated(machine=Events, snapshot_entries=5, snapshot_keep_entries=1)
async def test_undone_entries_restarts_and_a_new_member(cluster: Cluster) -> None:
    client, rows = cluster.client(timeout=60), list[Any]()
    for node in cluster.running():
        # The first entry has the stamp, which the others need also after its rejection.
        entries = [b"fail", b"x", b"reject", b"x"]
        results = await client.propose_many(entries, return_exceptions=True)
        assert [*map(type, results)] == [ApplyFailed, bytes, RejectEntry, bytes]
        rows += results[1::2]
        assert 0 <= age(cluster, rows[-1].split()[0]) < 3
        node.crash()
        await asyncio.sleep(5)
        node.start()
    await cluster.join()
    rows.append(await client.propose(b"x"))
    assert await rows_of(cluster) == rows
    assert len({row.split()[1] for row in rows}) == len({row.split()[2] for row in rows}) == 7


@simulated(machine=Events)
async def test_a_restart_in_the_middle_of_a_batch(cluster: Cluster) -> None:
    leader = await cluster.leader()
    node: SimulatedNode[Any] = await follower(cluster)
    await leader.raft.propose(b"x")
    await asyncio.sleep(5)
    first = leader.raft.metrics().last_index + 1
    rows = await leader.raft.propose_many([b"x"] * FIRST_WINDOW)
    await cluster.converge()
    assert len({row.split()[3] for row in rows}) == 1  # only the first entry has a stamp
    node.crash(power_lost=False)
    node.machine.close()
    # A power failure undoes the last transactions of SQLite in this way.
    with closing(sqlite3.connect(node.machine.path)) as db, db:
        db.execute("DELETE FROM events WHERE rowid > 1 + 7")
        db.execute("UPDATE _raftify SET applied = ?", (first + 6,))
    await asyncio.sleep(5)
    node.start()
    await leader.raft.propose(b"x")
    assert (await rows_of(cluster))[1:-1] == rows
    assert node.machine.restores == 0


@simulated(machine=Events)
async def test_a_read_has_the_time_of_the_cluster(cluster: Cluster) -> None:
    node: SimulatedNode[Any] = await follower(cluster)
    node.set_wall_clock(ahead=3600)
    await node.raft.propose(b"x")
    await asyncio.sleep(20)
    for time in (b"'now'", b"CURRENT_TIMESTAMP"):
        select = b"SELECT strftime('%s', " + time + b")"
        assert 0 <= age(cluster, await node.raft.query(select)) < 2
        seconds = await node.raft.read(partial(Events.query, data=select))
        assert 0 <= age(cluster, seconds) < 2
    is_due = b"SELECT at <= datetime('now', '-30 seconds') FROM events"
    before = cluster.now
    await node.raft.wait_for(is_due, until=lambda result: result == b"1", timeout=60)
    assert 8 < cluster.now - before < 12


@simulated(machine=Events)
async def test_a_backfill_and_then_a_new_member(cluster: Cluster) -> None:
    client = cluster.client(timeout=60)
    await client.propose_many([b"x"] * 2)
    await asyncio.sleep(60)
    step = "ALTER TABLE events ADD b; UPDATE events SET at = CURRENT_TIMESTAMP, b = random()"
    await roll_out(cluster, release(step))
    new = await cluster.join()
    assert [0 <= age(cluster, row.split()[0]) < 15 for row in await rows_of(cluster)] == [True] * 2
    assert new.machine.query(b"SELECT count(DISTINCT b) FROM events") == b"2"


@simulated(machine=Events)
async def test_a_step_that_needs_a_time_in_a_new_database_stops_the_rollout(
    cluster: Cluster,
) -> None:
    client, node = cluster.client(timeout=60), await follower(cluster)
    rows = [await client.propose(b"x")]
    await cluster.converge()
    await node.stop()
    start_with(node, release("INSERT INTO events DEFAULT VALUES"))
    await node.ended()
    assert isinstance(node.failure, StateMachineError)
    assert isinstance(node.failure.__cause__, ConfigError)
    rows.append(await client.propose(b"x"))
    start_with(node, Events)
    assert await rows_of(cluster) == rows


LOCAL = "CREATE TABLE local (at DEFAULT (datetime('now', 'localtime')))"


@simulated(machine=Events, logger=logging.getLogger("raftify"))
async def test_a_migration_with_a_local_time_is_rejected(
    cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    await roll_out(cluster, release(LOCAL))
    row = await cluster.client(timeout=60).propose(b"x")
    assert await rows_of(cluster) == [row]
    assert [node.machine.cluster_version for node in cluster.running()] == [1] * 3
    assert "`local`" in inside(await cluster.leader()).part(Releases).failed_switch
    assert "`local`" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize(
    ("sql", "reason"),
    [
        ("ANALYZE", "ANALYZE"),
        ("PRAGMA legacy_alter_table = ON", "PRAGMA legacy_alter_table"),
        ("CREATE TEMP TABLE copy (a)", "temporary tables"),
    ],
)
@simulated(machine=Events)
async def test_the_status_has_the_reason_and_the_line_of_refused_sql_in_migrate(
    cluster: Cluster, sql: str, reason: str
) -> None:
    await roll_out(cluster, release(sql))
    await cluster.client(timeout=60).propose(b"x")
    problems = inside(await cluster.leader()).problems
    [text] = [each.text for each in problems if each.name == "migrate"]
    assert reason in text
    assert "test_sqlite_time_clusters.py:" in text


class LocalEvents(Events):
    schema = f"{Events.schema}; {LOCAL}"


class LocalEventsOfOldRelease(LocalEvents):
    def first_state_problem(self) -> str:
        return ""


@pytest.mark.parametrize("start", ["open", "bootstrap", "initialize"])
async def test_a_node_creates_no_cluster_with_a_local_time(tmp_path: Path, start: str) -> None:
    address = free_address()
    node_id = 2 if start == "initialize" else 1
    if start == "open":
        raft = Raft.open(LocalEvents(), address=address, cluster=[address], data_dir=tmp_path)
    else:
        raft = Raft.bootstrap(node_id, address, MemStorage.create(), LocalEvents())

    async def run() -> None:
        async with raft:
            if start == "initialize":
                await raft.initialize({node_id: address})
            await raft.ready(timeout=30)

    with pytest.raises(ConfigError, match=r"cannot create a cluster.*`local`"):
        await run()


@simulated(machine=LocalEventsOfOldRelease)
async def test_a_cluster_that_has_a_local_time_gets_a_release_and_a_member(
    cluster: Cluster,
) -> None:
    row = await cluster.client(timeout=60).propose(b"x")
    await roll_out(cluster, release("ALTER TABLE local ADD b", LocalEvents))
    await cluster.join()
    assert await rows_of(cluster) == [row]
    assert [node.machine.cluster_version for node in cluster.running()] == [2] * 4
