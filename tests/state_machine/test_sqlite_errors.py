"""An error that each member would have fails one entry, and each error names its real cause."""

from __future__ import annotations

import shutil
import sqlite3
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest

from raftify import ConfigError, RejectEntry
from raftify.errors import StorageError
from raftify.state_machine.sqlite import connection as sqlite_connection
from raftify.state_machine.sqlite.connection import of_unknown_cause
from raftify.state_machine.time_source import TimeSource
from tests.state_machine.test_sqlite import LAST, Sql, Step, fill, swallow, upgraded


class Streets(Sql):
    schema = """CREATE TABLE streets (id INTEGER PRIMARY KEY AUTOINCREMENT, name TEXT);
        CREATE INDEX by_name ON streets (name COLLATE human);
        INSERT INTO streets (name) VALUES ('a'), ('b'), ('c'), ('d')"""
    order = 1
    log_id = "as on a node"

    def configure(self, db: sqlite3.Connection) -> None:
        order = self.order
        db.create_collation("human", lambda a, b: order * ((a > b) - (a < b)))


def test_a_changed_collation_fails_one_entry_until_reindex(tmp_path: Path) -> None:
    with closing(Streets(tmp_path / "db")) as old:
        old.applied_index()
    machine, delete = Streets(tmp_path / "db"), "DELETE FROM streets WHERE id = 1"
    machine.order = -1
    with machine.batch():
        machine.run("CREATE TABLE earlier (a)")
        with pytest.raises(ConfigError, match="REINDEX"):
            machine.run(swallow(delete))
    assert machine.run("REINDEX", delete, "SELECT count(*) FROM streets LEFT JOIN earlier") == [
        (3,)
    ]


def test_the_largest_id_fails_one_entry_also_if_that_has_set_it() -> None:
    machine, insert = Streets(), "INSERT INTO streets (name) VALUES ('e')"
    with pytest.raises(ConfigError, match="largest id"):
        machine.run(f"UPDATE streets SET id = {LAST} WHERE id = 1", swallow(insert))
    assert machine.run(insert, "SELECT max(id) FROM streets") == [(5,)]


def test_a_full_disk_stops_the_node(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=0))
    with pytest.raises(StorageError, match="full"):  # SQLite has one code for both causes
        Streets().run(
            f"UPDATE sqlite_sequence SET seq = {LAST}", "INSERT INTO streets VALUES (NULL, 1)"
        )


@pytest.mark.parametrize("code", [sqlite3.SQLITE_FULL, sqlite3.SQLITE_IOERR_GETTEMPPATH])
def test_an_error_of_the_temporary_folder_names_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int
) -> None:
    error = sqlite3.OperationalError()
    error.sqlite_errorcode = code
    monkeypatch.setenv("SQLITE_TMPDIR", str(tmp_path))
    assert f"`{tmp_path}`" in str(of_unknown_cause(error, tmp_path / "db", 2**31))


@pytest.fixture(params=["usual", "completing"])
def shop(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Sql:
    """The cursor for an old SQLite must behave like the usual one."""

    class Shop(Sql):
        schema = """CREATE TABLE products (id INTEGER PRIMARY KEY); INSERT INTO products VALUES (1);
            CREATE TABLE items (id INTEGER PRIMARY KEY, product REFERENCES products)"""

    if request.param == "completing":
        monkeypatch.setattr(sqlite_connection, "_ENTRY_CURSOR", sqlite_connection._CompletingCursor)
    return Shop()


ADD = "INSERT INTO items (product) VALUES (1), (1), (1), (?) RETURNING id"


@pytest.mark.parametrize(
    "step",
    [
        lambda db: db.execute(ADD, (7,)).fetchone(),
        lambda db: db.execute(ADD, (7,)).lastrowid,
        lambda db: db.executemany(ADD, [(7,)]).lastrowid,
    ],
)
def test_returning_does_not_hide_a_violated_key(shop: Sql, step: Step) -> None:
    with pytest.raises(RejectEntry, match="FOREIGN KEY"):
        shop.run("INSERT INTO products VALUES (2)", step)
    assert shop.run("SELECT * FROM products") == [(1,)]


def test_returning_gives_its_rows_in_each_way(shop: Sql) -> None:
    def add(db: sqlite3.Connection) -> object:
        rows = db.execute(ADD, (1,))
        return rows.fetchone(), next(rows), rows.fetchmany(), rows.fetchall(), rows.rowcount

    assert shop.run(add) == ((1,), (2,), [(3,)], [(4,)], 4)


@pytest.mark.parametrize("pragma", ["foreign_keys = OFF", "foreign_keys = ON", "optimize"])
def test_a_migration_can_have_the_usual_pragmas_but_an_entry_cannot(pragma: str) -> None:
    machine, switch = upgraded(f"PRAGMA {pragma}")
    switch()
    with pytest.raises(RejectEntry) as refusal:
        machine.run(f"PRAGMA {pragma}")
    assert "configure" not in str(refusal.value)
    with pytest.raises(RejectEntry, match="FOREIGN KEY"):
        machine.run("INSERT INTO children VALUES (2)")


@pytest.mark.parametrize("sql", ["CREATE TABLE x (a)", "PRAGMA user_version = 1", "ANALYZE"])
def test_configure_cannot_write(sql: str) -> None:
    class Writing(Sql):
        def configure(self, db: sqlite3.Connection) -> None:
            db.execute(sql)

    with pytest.raises(ConfigError, match="`configure` must not write"):
        Writing().applied_index()


def test_optimize_in_configure_breaks_no_read() -> None:
    class Optimizing(Sql):
        def configure(self, db: sqlite3.Connection) -> None:
            db.execute("PRAGMA optimize = 0x10002")

    machine = Optimizing()
    fill(machine, 50)
    assert machine.db.execute("SELECT count(*) FROM t").fetchone() == (51,)


def test_a_cursor_runs_a_script_like_its_connection() -> None:
    machine = Sql()

    def script(db: sqlite3.Connection) -> None:
        db.cursor().executescript("DELETE FROM t; INSERT INTO t VALUES (2, ';')")

    with TimeSource(), pytest.raises(RejectEntry):  # the replay of an entry without a time
        machine.run(script)
    assert machine.run(script, "SELECT * FROM t") == [(2, ";")]
    with pytest.raises(sqlite3.ProgrammingError):
        machine.db.cursor().executescript("BEGIN; SELECT 1")
    assert not machine.db.in_transaction


def test_an_entry_does_not_see_the_history_of_its_connection() -> None:
    machine = Sql()
    fill(machine, 5)
    machine.run("PRAGMA read_uncommitted = 1")
    assert machine.run("DELETE FROM t WHERE id < 3", lambda db: db.total_changes) == 2
    assert machine.run("PRAGMA read_uncommitted") == [(0,)]
