"""An existing database becomes the first state of a cluster, or stays as it is."""

from __future__ import annotations

import asyncio
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from raftify import Config, ConfigError, MemStorage, Raft, SqliteStateMachine
from raftify.errors import StateMachineError, StorageError
from raftify.testing.simulation import SimulatedCluster
from tests.state_machine.test_sqlite import Sql
from tests.support.inspection import inside
from tests.support.ports import free_address
from tests.support.simulation import simulated, start_with

Cluster = SimulatedCluster[Any]
TABLES = """CREATE TABLE beds (id INTEGER PRIMARY KEY AUTOINCREMENT);
CREATE TABLE plants (name TEXT DEFAULT 'a', bed REFERENCES beds);
CREATE INDEX by_name ON plants (name);
CREATE VIRTUAL TABLE notes USING fts5(text);"""
ROWS = "INSERT INTO plants (rowid, name, bed) VALUES (900, 'orphan', 7)"


class Garden(Sql):
    schema = TABLES


def bring(path: Path, script: str = f"{TABLES}; {ROWS}") -> bytes:
    with closing(sqlite3.connect(path)) as db:
        db.executescript(script)
    return path.read_bytes()


def with_step(step: str, base: type[SqliteStateMachine] = Garden) -> Any:
    members = {"machine_version": 2, "migrate": lambda self: self.db.executescript(step)}
    return type("Next", (base,), members)


@pytest.mark.parametrize("pages", [1024, 4096, 8192])
@pytest.mark.parametrize("mode", ["DELETE", "WAL"])
def test_a_file_with_an_orphan_is_adopted_at_the_first_entry(
    tmp_path: Path, pages: int, mode: str
) -> None:
    path = tmp_path / "db"
    before = bring(path, f"PRAGMA page_size={pages}; PRAGMA journal_mode={mode}; {TABLES}; {ROWS}")
    machine = with_step("ALTER TABLE plants RENAME TO flowers")(path)
    assert (machine.applied_index(), machine.first_state_problem()) == (0, "")
    machine.snapshot()
    assert path.read_bytes() == before
    machine.run("INSERT INTO flowers (name) VALUES ('new')")
    machine.close()
    assert [each.name for each in tmp_path.iterdir()] == ["db"]
    assert machine.run("SELECT rowid, name FROM flowers ORDER BY 1") == [
        (900, "orphan"),
        (901, "new"),
    ]


@pytest.mark.parametrize("mode", ["DELETE", "WAL"])
@pytest.mark.parametrize(
    ("kind", "change", "text"),
    [
        (Garden, "CREATE TABLE more (a)", "Only the file has: more"),
        (Garden, "DROP INDEX by_name", "Only `schema` has: by_name"),
        (Garden, "ALTER TABLE beds ADD size", "differently: beds"),
        (with_step("UPDATE plants SET name = random()"), "", "random value"),
        (with_step("INSERT INTO plants VALUES ('b', 8)"), "", "foreign key of plants"),
        (
            Garden,
            "PRAGMA writable_schema = ON; UPDATE sqlite_schema SET rootpage = 2 WHERE rootpage = 4",
            "damaged",
        ),
    ],
)
def test_a_refused_file_keeps_its_bytes(
    tmp_path: Path, mode: str, kind: Any, change: str, text: str
) -> None:
    before = bring(tmp_path / "db", f"PRAGMA journal_mode = {mode}; {TABLES}; {ROWS}; {change}")
    with pytest.raises(ConfigError, match=text):
        kind(tmp_path / "db").applied_index()
    (tmp_path / "db-schema.sql").unlink(missing_ok=True)
    assert {each.name: each.read_bytes() for each in tmp_path.iterdir()} == {"db": before}


def test_the_refusal_writes_the_text_for_the_schema(tmp_path: Path) -> None:
    bring(tmp_path / "db", f"CREATE VIEW v AS\tSELECT 1 -- a comment\n; {TABLES}; ANALYZE")
    with pytest.raises(ConfigError, match=r"db-schema\.sql"):
        Sql(tmp_path / "db").applied_index()
    kind = type("Adopting", (Sql,), {"schema": (tmp_path / "db-schema.sql").read_text()})
    assert kind(tmp_path / "db").run("SELECT * FROM v") == [(1,)]


def test_the_spelling_of_a_statement_does_not_count(tmp_path: Path) -> None:
    bring(tmp_path / "a", TABLES.replace("(name TEXT", '( /* old */ "name"   text'))
    assert Garden(tmp_path / "a").applied_index() == 0
    bring(tmp_path / "b", TABLES.replace("'a'", "'A'"))
    with pytest.raises(ConfigError, match="differ"):
        Garden(tmp_path / "b").applied_index()


def test_an_old_invalid_foreign_key_fails_no_migration(tmp_path: Path) -> None:
    class Invalid(Garden):
        schema = f"{TABLES} CREATE TABLE labels (name REFERENCES plants (name))"

    bring(tmp_path / "db", Invalid.schema)
    machine = with_step("ALTER TABLE beds ADD size", Invalid)(tmp_path / "db")
    assert machine.run("SELECT size FROM beds") == []


@pytest.mark.slow
@pytest.mark.parametrize("rows", [ROWS, "INSERT INTO notes VALUES ('only this')"])
def test_no_snapshot_replaces_the_rows(tmp_path: Path, rows: str) -> None:
    before = bring(tmp_path / "db", f"{TABLES}; {rows}")
    machine = Garden(tmp_path / "db")
    machine.restore(machine.snapshot())
    for _ in range(2):
        with pytest.raises(ConfigError, match="from before raftify"):
            machine.restore(Garden().snapshot())
    assert (tmp_path / "db").read_bytes() == before


def test_a_write_of_another_program_during_the_start_is_kept(tmp_path: Path) -> None:
    bring(tmp_path / "db")
    machine = Garden(tmp_path / "db")
    machine.applied_index()
    before = bring(tmp_path / "db", "INSERT INTO beds VALUES (1)")
    with pytest.raises(StorageError, match="another program"):
        machine.run("SELECT 1")
    assert (tmp_path / "db").read_bytes() == before


def test_a_file_in_utf_16_is_refused(tmp_path: Path) -> None:
    bring(tmp_path / "db", f"PRAGMA encoding = 'UTF-16'; {TABLES}")
    with pytest.raises(ConfigError, match="UTF-16"):
        Garden(tmp_path / "db").applied_index()


def test_a_viewer_of_the_file_is_named(tmp_path: Path) -> None:
    bring(tmp_path / "db", f"PRAGMA journal_mode = WAL; {TABLES}; {ROWS}")
    machine = Garden(tmp_path / "db")
    with closing(sqlite3.connect(tmp_path / "db")) as viewer:
        viewer.execute("SELECT * FROM plants").fetchall()
        with pytest.raises(StorageError, match="Close it"):
            machine.run("SELECT 1")
    assert machine.run("SELECT name FROM plants") == [("orphan",)]


class Statements(SqliteStateMachine):
    schema = TABLES

    def apply(self, data: bytes) -> bytes:
        return repr(self.db.execute(data.decode()).fetchall()).encode()


class Bringing(Statements):
    before = b""

    def applied_index(self) -> int:
        assert self.path is not None
        if not self.path.exists():
            self.before = bring(self.path)
        return super().applied_index()


@pytest.mark.slow
@simulated(1, machine=Statements)
async def test_a_node_with_a_file_stops_at_a_join_and_the_cluster_continues(
    cluster: Cluster,
) -> None:
    (first,) = cluster.running()
    cluster.make_machine = Bringing
    joining = asyncio.create_task(cluster.join())
    await asyncio.gather(joining, return_exceptions=True)
    (node,) = (each for each in cluster.nodes.values() if each is not first)
    await node.ended()
    assert "from before raftify" in str(node.failure)
    assert node.machine.path.read_bytes() == node.machine.before
    await asyncio.sleep(10)
    assert await first.raft.propose(b"SELECT * FROM plants") == b"[]"
    node.machine.path.unlink()
    start_with(node, Statements)
    await cluster.converge()
    assert node.machine.dump() == first.machine.dump()


@pytest.mark.slow
@simulated(0)
async def test_a_list_of_machines_of_which_one_has_the_file_creates_no_cluster(
    cluster: Cluster,
) -> None:
    cluster.make_machine = [Statements(), Bringing(), Statements()].pop
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(cluster.start(3), 10)
    nodes = cluster.running()
    assert ["first states" in inside(node).waiting_for for node in nodes] == [True] * 3
    assert nodes[1].machine.path.read_bytes() == nodes[1].machine.before


class WithoutSchema(Statements):
    schema = ""


@pytest.mark.slow
@simulated(1, machine=WithoutSchema)
async def test_a_new_member_needs_no_step_that_an_empty_database_cannot_run(
    cluster: Cluster,
) -> None:
    """An earlier release has left such a database if it began with a file and no `schema`."""
    (first,) = cluster.running()
    await first.raft.propose(b"CREATE TABLE plants AS SELECT 'fern' AS name")
    await first.stop()
    cluster.make_machine = kind = with_step("ALTER TABLE plants ADD bed", WithoutSchema)
    first.start()
    await asyncio.sleep(5)
    await first.raft.admin.make_snapshot()
    new = await cluster.join()
    await cluster.converge()
    for machine in (new.machine, kind.decode(first.machine.encode())):
        assert machine.db.execute("SELECT name, bed FROM plants").fetchall() == [("fern", None)]
    creating = kind()
    creating.log_id = "as on a node"
    assert "no such table" in creating.first_state_problem()


@pytest.mark.slow
@pytest.mark.real
async def test_a_start_from_a_snapshot_needs_no_step_and_replaces_no_file(tmp_path: Path) -> None:
    old = WithoutSchema()
    old.apply(b"CREATE TABLE plants (name)")
    (tmp_path / "snapshot").write_bytes(old.snapshot())
    config = Config(bootstrap_from_snapshot=str(tmp_path / "snapshot"))

    async def start(machine: SqliteStateMachine) -> None:
        async with Raft.bootstrap(1, free_address(), MemStorage.create(), machine, config) as raft:
            await raft.wait_for(lambda machine: machine.cluster_version == 2, timeout=30)

    await start(with_step("ALTER TABLE plants ADD bed", WithoutSchema)())
    (tmp_path / "snapshot").write_bytes(Statements().snapshot())
    before = bring(tmp_path / "db")
    with pytest.raises(StateMachineError, match="from before raftify"):
        await start(Statements(tmp_path / "db"))
    assert (tmp_path / "db").read_bytes() == before
