"""Damage stays on its member, which repairs it. A restore without space stops no member."""

from __future__ import annotations

import asyncio
import shutil
import sqlite3
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from raftify import Raft, SqliteStateMachine
from raftify.errors import QueryFailed, StateMachineError
from raftify.state_machine.sqlite import file as sqlite_file
from raftify.state_machine.sqlite.file import damage_in_snapshot
from raftify.testing.simulation import SimulatedCluster, SimulatedNode
from raftify.wire.report import ProblemKind
from tests.state_machine.test_sqlite import Sql
from tests.support.cli_process import CliProcess
from tests.support.inspection import inside
from tests.support.ports import free_address
from tests.support.simulation import follower, simulated

Cluster = SimulatedCluster[Any]
FIND = b"SELECT name FROM birds INDEXED BY by_name ORDER BY name"


class Birds(SqliteStateMachine):
    schema = "CREATE TABLE birds (name); CREATE INDEX by_name ON birds (name); CREATE TABLE log (n)"

    def apply(self, data: bytes) -> bytes:
        return self.query(data)

    def query(self, data: bytes) -> bytes:
        return " ".join(name for (name,) in self.db.execute(data.decode())).encode()


def damage(machine: SqliteStateMachine, kind: str = "page") -> None:
    """Change the file of a machine that runs no call. Its next call opens the file again."""
    path = machine.path
    assert path is not None
    machine.close()
    with closing(sqlite3.connect(path)) as db:
        [(root,)] = db.execute("SELECT rootpage FROM sqlite_schema WHERE name = 'by_name'")
    start = 0 if kind == "header" else (root - 1) * 4096
    with path.open("r+b") as file:
        file.seek(start)
        page = file.read(4096)
        file.seek(start)
        file.write(page.replace(b"owl", b"awl") if kind == "key" else bytes(4096))


async def add_birds(cluster: Cluster) -> SimulatedNode[Any]:
    """Put one bird into the snapshots, and one into the logs. Return the leader."""
    leader = await cluster.leader()
    await leader.raft.propose(b"INSERT INTO birds VALUES ('owl')")
    await cluster.converge()
    for node in cluster.running():
        await node.raft.admin.make_snapshot()
    await leader.raft.propose(b"INSERT INTO birds VALUES ('tit')")
    await cluster.converge()
    return leader


async def assert_repaired(cluster: Cluster, node: SimulatedNode[Any], birds: bytes) -> None:
    await asyncio.sleep(5)
    await cluster.client(timeout=60).propose(b"INSERT INTO log VALUES (1)")
    await cluster.converge()
    assert [each.machine.query(FIND) for each in cluster.nodes.values()] == [birds] * len(
        cluster.running()
    )
    problems = [p for each in cluster.running() for p in inside(each).report().problems]
    found = [(p.node_id, p.kind, p.is_warning) for p in problems if p.kind != ProblemKind.METHOD]
    assert found == [(node.id, ProblemKind.DISK, True)]
    assert Path(f"{node.machine.path}-damaged").exists()  # noqa: ASYNC240 - a simulation


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["page", "key"])
@pytest.mark.parametrize(("size", "leads"), [(1, True), (3, True), (3, False)])
@simulated(0, machine=Birds)
async def test_an_entry_that_meets_damage_succeeds(
    cluster: Cluster, size: int, leads: bool, kind: str
) -> None:
    await cluster.start(size, first_leader=1)
    leader = await add_birds(cluster)
    node = leader if leads else await follower(cluster)
    damage(node.machine, kind)
    delete = b"DELETE FROM birds WHERE rowid = 1 RETURNING name"
    assert await cluster.client(timeout=60).propose(delete) == b"owl"
    await assert_repaired(cluster, node, b"tit")


@pytest.mark.slow
@simulated(machine=Birds)
async def test_a_snapshot_of_a_damaged_file_fails_and_repairs_it(cluster: Cluster) -> None:
    leader = await add_birds(cluster)
    damage(leader.machine)
    with pytest.raises(StateMachineError, match="damaged"):
        await leader.raft.admin.make_snapshot()
    (problem,) = (p for p in inside(leader).report().problems if not p.is_warning)
    assert (problem.kind, problem.name) == (ProblemKind.DISK, "state")
    await cluster.join()
    await assert_repaired(cluster, leader, b"owl tit")


@pytest.mark.slow
@simulated(machine=Birds)
async def test_a_query_that_meets_damage_repairs_it(cluster: Cluster) -> None:
    leader = await add_birds(cluster)
    damage(leader.machine)
    with pytest.raises(QueryFailed, match="damaged"):
        await leader.raft.query(FIND)
    await assert_repaired(cluster, leader, b"owl tit")


@pytest.mark.slow
@simulated(1, machine=Birds)
async def test_a_start_replaces_a_file_that_cannot_be_opened(cluster: Cluster) -> None:
    node = await add_birds(cluster)
    await node.stop()
    damage(node.machine, "header")
    node.start()
    await assert_repaired(cluster, node, b"owl tit")


@pytest.mark.slow
@simulated(machine=Birds)
async def test_a_member_with_a_damaged_snapshot_copies_the_state_of_the_leader(
    cluster: Cluster,
) -> None:
    leader, node = await add_birds(cluster), await follower(cluster)
    damage(node.machine, "key")  # the check before a snapshot does not compare the indexes
    await node.raft.admin.make_snapshot()
    await leader.raft.propose(b"DELETE FROM birds WHERE rowid = 1")
    await assert_repaired(cluster, node, b"tit")


@pytest.mark.slow
@simulated(1, machine=Birds)
async def test_damage_that_returns_at_once_causes_a_pause(cluster: Cluster) -> None:
    node = await add_birds(cluster)
    read_snapshot, restores = node.machine.read_snapshot, []

    def restore_to_a_bad_disk(file: Any) -> None:
        restores.append(read_snapshot(file))
        damage(node.machine)

    node.machine.read_snapshot = restore_to_a_bad_disk
    damage(node.machine)
    with pytest.raises(QueryFailed):
        await node.raft.query(FIND)
    await asyncio.sleep(10)
    assert (len(restores), node.running, bool(inside(node).pause)) == (1, True, True)


def test_a_changed_function_or_collation_is_no_damage(tmp_path: Path) -> None:
    class Checked(Sql):
        schema = """CREATE TABLE t (a CHECK (f(a))); CREATE INDEX i ON t (f(a), a COLLATE c);
            INSERT INTO t VALUES ('a'), ('b')"""
        result = 1

        def configure(self, db: sqlite3.Connection) -> None:
            db.create_function("f", 1, lambda _: self.result, deterministic=True)
            db.create_collation("c", lambda a, b: self.result * ((a > b) - (a < b)))

    machine = Checked(tmp_path / "db")
    machine.applied_index()
    machine.result = 0
    assert machine.snapshot()
    assert (machine._file.find_damage(), machine.state_corruption) == ("", "")


@pytest.mark.slow
@simulated(machine=Birds, snapshot_keep_entries=1)
async def test_a_follower_without_space_for_a_restore_pauses_until_it_has_space(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = await follower(cluster)
    await node.stop()
    for _ in range(3):
        leader = await cluster.leader()
        await leader.raft.propose(b"INSERT INTO birds VALUES ('owl')")
        await leader.raft.admin.make_snapshot()
    with monkeypatch.context() as patch:
        patch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=1 << 20))
        node.start()
        await asyncio.sleep(10)
        assert "1 MiB free" in inside(node).pause
        await leader.raft.propose(b"INSERT INTO birds VALUES ('tit')")
    await cluster.converge()
    assert (node.machine.query(FIND), node.start_count) == (b"owl owl owl tit", 2)


class SortedBirds(Birds):
    schema = f"{Birds.schema}; CREATE INDEX sorted ON log (n COLLATE human)"

    def configure(self, db: sqlite3.Connection) -> None:
        db.create_collation("human", lambda a, b: (a > b) - (a < b))


@pytest.mark.slow
@pytest.mark.real
async def test_verify_finds_the_damage_that_an_earlier_release_has_saved(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sqlite_file, "find_damage", lambda *_, **__: "")
    address, data, backup = free_address(), tmp_path / "data", str(tmp_path / "backup")
    machine = SortedBirds(tmp_path / "db")
    raft = Raft.open(machine, address=address, cluster=address, data_dir=data)
    async with CliProcess() as cli, raft:
        for expected in (0, 1):
            await raft.propose(b"INSERT INTO log VALUES ('a')", timeout=30)
            if expected:
                await raft.read(damage)
            await raft.admin.make_snapshot()
            assert (await cli.run("backup", address, backup))[0] == 0
            for path in (backup, str(data)):
                code, _, errors = await cli.run("verify", path)
                assert (code, bool(errors), "is damaged" in errors) == (expected,) * 3


def by_unicode(db: sqlite3.Connection) -> None:
    db.create_collation("NOCASE", lambda a, b: (a.lower() > b.lower()) - (a.lower() < b.lower()))


@pytest.mark.parametrize(
    ("script", "configure"),
    [
        ("CREATE INDEX i ON t (a COLLATE NOCASE)", by_unicode),
        ("CREATE INDEX i ON t (f(a))", lambda db: db.create_function("f", 1, len)),
        ("ALTER TABLE t ADD x TEXT AS (json_extract(a, '$.x'))", lambda _: None),
    ],
)
def test_a_fault_of_each_member_is_no_damage(tmp_path: Path, script: str, configure: Any) -> None:
    with closing(sqlite3.connect(tmp_path / "db")) as db:
        db.create_function("f", 1, len, deterministic=True)
        rows = "('Äb'), ('äa'), ('Öb'), ('öa'), ('')"
        db.executescript(f"CREATE TABLE t (a); INSERT INTO t VALUES {rows}; {script}")
    with (tmp_path / "db").open("rb") as snapshot:
        assert damage_in_snapshot(snapshot, None, configure) == ""
