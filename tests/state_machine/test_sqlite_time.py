"""SQL gets its time and its random values from the entry. These tests need no node."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path
from time import tzset
from typing import Any

import pytest

from raftify import ConfigError, RejectEntry, SqliteStateMachine
from raftify.state_machine.time_source import TimeSource
from raftify.testing import FakeClock, StateMachineSuite
from tests.state_machine.test_sqlite import Sql, Step, swallow

START = datetime(2030, 1, 2, 3, 4, 1, 1999, tzinfo=UTC)
STAMP = "2030-01-02 03:04:01"
LOCAL_DEFAULT = "CREATE TABLE u (a, at DEFAULT (datetime('now', 'localtime')))"


@pytest.fixture
def clock() -> Iterator[FakeClock]:
    with FakeClock(START) as clock:
        yield clock


def release(script: str, *steps: str | Callable[[Any], object]) -> type[Sql]:
    """Return a class with the schema `script`, and a further version for each step."""

    class Release(Sql):
        schema = script
        machine_version = 1 + len(steps)

        def migrate(self) -> None:
            step = steps[self.cluster_version - 2]
            _ = step(self) if callable(step) else self.db.executescript(step)

    return Release


def database_of(kind: type[Sql], path: Path, *entry: Step) -> Path:
    """Create the database of a member that has applied one entry without a time."""
    with TimeSource(), closing(kind(path / "db")) as machine:
        machine.run(*entry, "SELECT 1")
    return path / "db"


def switch(machine: Sql) -> None:
    """Run all steps as one entry."""
    machine.entry_index = machine.applied_index() + 1
    with machine.batch():
        for version in range(2, machine.machine_version + 1):
            machine.cluster_version = version
            machine.migrate()


# -- the values -----------------------------------------------------------------------------

TIMES = [
    ("CURRENT_TIMESTAMP, CURRENT_DATE, CURRENT_TIME", (STAMP, "2030-01-02", "03:04:01")),
    ("datetime(), date(), time(), strftime('%s')", (STAMP, "2030-01-02", "03:04:01", "1893553441")),
    ("DATETIME('NOW', '+1 day'), date('N' || 'ow')", ("2030-01-03 03:04:01", "2030-01-02")),
    ("date(x'6e6f77'), date('now', 'start of month')", ("2030-01-02", "2030-01-01")),
    ("strftime('%f', 'now'), strftime('%f', 'now', '+1 day')", ("01.001", "01.001")),
    ("round((julianday() - julianday('2030-01-02 03:04')) * 86400000)", (1001.0,)),
    ("strftime('now', 0), date('2001-02-03', 'now'), date(NULL)", ("now", None, None)),
    ("strftime(), strftime(NULL), date('now', 'unixepoch'), date('now ')", (None,) * 4),
]
if sqlite3.sqlite_version_info >= (3, 43):
    TIMES += [
        ("unixepoch(), unixepoch('subsec')", (1893553441, 1893553441.001)),
        ("datetime('SubSecond'), time('now', 'subsec')", (f"{STAMP}.001", "03:04:01.001")),
        ("time('subsec', '+1 hour'), strftime('%s', 'subsec')", ("04:04:01.001", "1893553441.001")),
        ("timediff('now', '2030-01-01')", ("+0000-00-01 03:04:01.001",)),
        ("timediff('subsec', 'now')", ("+0000-00-00 00:00:00.000",)),
    ]


@pytest.mark.usefixtures("clock")
@pytest.mark.parametrize(("sql", "expected"), TIMES)
def test_an_entry_and_a_read_get_the_time_in_the_formats_of_sqlite(
    sql: str, expected: tuple[object, ...]
) -> None:
    machine, select = Sql(), f"SELECT {sql}"
    assert machine.run(select) == machine.db.execute(select).fetchall() == [expected]
    with closing(sqlite3.connect(":memory:")) as plain:
        assert [*map(type, plain.execute(select).fetchone())] == [*map(type, expected)]


@pytest.mark.slow
def test_each_millisecond_arrives_unchanged(clock: FakeClock) -> None:
    machine = Sql()
    for milliseconds in range(1001, 2001):
        [(text,)] = machine.run("SELECT strftime('%f', 'now', '+1 day')")
        assert text == f"{milliseconds / 1000:06.3f}"
        clock.advance(0.001)


@pytest.mark.usefixtures("clock")
def test_a_bound_or_stored_now_is_the_time_of_the_entry() -> None:
    def bound(db: sqlite3.Connection) -> object:
        return db.execute("SELECT datetime(?), datetime(v) FROM t", ("Now",)).fetchall()

    assert Sql().run("UPDATE t SET v = 'now'", bound) == [(STAMP, STAMP)]


@pytest.mark.usefixtures("clock")
@pytest.mark.parametrize("size", ["16", "0", "-1", "NULL", "'7x'", "2.9", "x'33'", "'x'"])
def test_a_random_blob_has_the_size_that_sqlite_gives_it(size: str) -> None:
    select = f"SELECT typeof(randomblob({size})), length(randomblob({size}))"
    with closing(sqlite3.connect(":memory:")) as plain:
        assert Sql().run(select) == plain.execute(select).fetchall()


def test_random_values_depend_only_on_the_seed() -> None:
    def values(seed: int) -> list[Any]:
        machine = Sql()
        with FakeClock(seed=seed):
            machine.run(*["INSERT INTO stamped (v) VALUES (randomblob(8))"] * 20)
        return machine.db.execute("SELECT v, r FROM stamped").fetchall()

    assert values(1) == values(1) != values(2)
    blobs, integers = zip(*values(1), strict=True)
    assert len({*blobs}) == len({*integers}) == 20
    assert min(integers) < -(2**60) < 2**60 < max(integers)


def test_the_random_values_never_change() -> None:
    """A replay of a stored log must give the same rows."""
    with FakeClock(seed=1):
        assert Sql().run("SELECT random()") == [(-7110848913227290223,)]
        assert Sql().run("SELECT hex(randomblob(4))") == [("122D3859",)]


SAKILA = """
CREATE TABLE actor (
  actor_id INTEGER NOT NULL, last_name VARCHAR(45) NOT NULL, born DATE, -- date(born) is local
  created DATETIME DEFAULT CURRENT_TIMESTAMP, day DEFAULT (date('now')), icon DEFAULT x'ff',
  last_update TIMESTAMP, PRIMARY KEY (actor_id), CHECK (last_name LIKE '_%')
);
CREATE INDEX idx_actor_last_name ON actor (lower(last_name), born);
CREATE TRIGGER actor_trigger_ai AFTER INSERT ON actor BEGIN
  UPDATE actor SET last_update = DATETIME('NOW') WHERE rowid = new.rowid;
END;
CREATE TRIGGER actor_trigger_au AFTER UPDATE ON actor BEGIN
  UPDATE actor SET last_update = DATETIME('NOW') WHERE rowid = new.rowid;
END;
CREATE VIEW local_actor AS SELECT datetime(created, 'localtime') FROM actor;
CREATE VIRTUAL TABLE film_text USING fts5(title);
CREATE TABLE zone (id INTEGER PRIMARY KEY AUTOINCREMENT, name DEFAULT 'utc', at DEFAULT (time()));
"""


def test_defaults_and_triggers_like_those_of_sakila(clock: FakeClock) -> None:
    machine, select = release(SAKILA)(), "SELECT created, day, last_update FROM actor"
    rows = machine.run("INSERT INTO actor (actor_id, last_name) VALUES (1, 'a')", select)
    assert rows == [(STAMP, "2030-01-02", STAMP)]
    clock.advance(60)
    rows = machine.run("UPDATE actor SET last_name = 'b'", select)
    assert rows == [(STAMP, "2030-01-02", "2030-01-02 03:05:01")]
    assert len(machine.db.execute("SELECT * FROM local_actor").fetchall()) == 1


@pytest.mark.usefixtures("clock")
@pytest.mark.parametrize(
    "call",
    [
        "datetime('now', 'localtime')", "date(0, 'UTC')", "time(CURRENT_TIME, 'local' || 'time')",
        "total_changes()", "sqlite_version()", "randomblob(2000000000)", "date('now' || char(0))",
    ],
)  # fmt: skip
def test_a_time_does_not_allow_other_volatile_calls(call: str) -> None:
    with pytest.raises(RejectEntry):
        Sql().run(f"SELECT {call}")


@pytest.mark.parametrize("call", ["CURRENT_DATE", "date('now')", "random()", "randomblob(1)"])
def test_an_entry_without_a_time_is_rejected_and_asks_for_none(call: str) -> None:
    class OldEntry(TimeSource):
        def entry(self) -> tuple[int, bytes, int]:
            requests.append(call)  # on a node, this begins a pause
            return super().entry()

    requests: list[str] = []
    with OldEntry(), pytest.raises(RejectEntry):
        Sql().run(f"SELECT {call}")
    assert not requests


# -- reads ----------------------------------------------------------------------------------


def test_a_statement_of_a_read_has_one_time() -> None:
    machine, clock = Sql(), FakeClock(START)

    class Running(TimeSource):
        def now(self) -> datetime:
            clock.advance(1)
            return clock.now()

    select = "SELECT CURRENT_TIME, time('now'), time(), typeof(random())"
    with Running():
        for time in ("03:04:02", "03:04:03"):
            assert machine.db.execute(select).fetchall() == [(time, time, time, "integer")]


def test_sql_outside_of_a_read_has_the_clock_of_the_machine() -> None:
    machine, select = Sql(), "SELECT strftime('%s'), strftime('%s', CURRENT_TIMESTAMP)"
    with FakeClock(datetime(2001, 1, 1, tzinfo=UTC)):
        kept = machine.db
        assert kept.execute(select).fetchall() == [("978307200", "978307200")]
    for db in (kept, machine.db):
        for seconds in db.execute(select).fetchone():
            assert int(seconds) == pytest.approx(datetime.now(UTC).timestamp(), abs=60)


# -- indexes --------------------------------------------------------------------------------


@pytest.mark.usefixtures("clock")
@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("CREATE INDEX i ON t (date(v))", "INSERT INTO t (v) VALUES ('now')"),
        ("CREATE INDEX i ON t (id) WHERE date(v)", "UPDATE t SET v = 'now'"),
        ("UPDATE t SET v = 'now'", 'CREATE INDEX i ON t ("DATE" /* */ (v))'),
        ("SELECT 1", "CREATE INDEX i ON t (v) WHERE v < date('now')"),
        ("CREATE TABLE u (a, b AS (date(a)) UNIQUE)", "INSERT INTO u VALUES ('now')"),
        ("CREATE TABLE u (a, b AS (date(a)) STORED)", "INSERT INTO u VALUES ('now')"),
        ("CREATE TABLE u (a CHECK (date(a)), b DEFAULT (f()))", "INSERT INTO u VALUES ('now', 1)"),
        ("ALTER TABLE t ADD b AS (date())", "SELECT b FROM t"),
    ],
)
def test_now_never_reaches_an_index_a_generated_column_or_a_check(first: str, second: str) -> None:
    machine = Sql()
    machine.run("SELECT date('now')")
    with pytest.raises(RejectEntry):
        machine.run("SELECT date('now')", first, second)
    machine.run("SELECT date('now')")
    machine.run(first)
    with pytest.raises(RejectEntry):
        machine.run(second)
    assert machine.run("SELECT date(CURRENT_TIMESTAMP), datetime('now')") == [("2030-01-02", STAMP)]


@pytest.mark.usefixtures("clock")
@pytest.mark.parametrize("call", ["CURRENT_DATE", "random()", "randomblob(1)"])
@pytest.mark.parametrize("sql", ["CREATE INDEX i ON t ({})", "CREATE TABLE u (a, b AS ({}))"])
def test_sqlite_keeps_the_other_functions_out_of_them(sql: str, call: str) -> None:
    with pytest.raises(sqlite3.OperationalError, match="non-deterministic"):
        Sql().run(sql.format(call))


@pytest.mark.usefixtures("clock")
def test_the_refusal_of_now_follows_rollbacks_and_restores() -> None:
    machine, now, index = Sql(), "SELECT date('now')", "CREATE INDEX i ON t (date(v))"
    without_index = machine.snapshot()
    machine.run("SAVEPOINT a", index, swallow(now), "ROLLBACK TO a", now)
    with pytest.raises(RejectEntry):
        machine.run("SAVEPOINT a", "CREATE INDEX i ON t (v)", now, "ROLLBACK TO a", index, now)
    machine.run(now)
    machine.run(index)
    with_index = machine.snapshot()
    machine.run("DROP INDEX i", now)
    machine.run(now)
    machine.restore(with_index)
    with pytest.raises(RejectEntry):
        machine.run(now)
    machine.restore(without_index)
    machine.run(now)


@pytest.mark.usefixtures("clock")
def test_a_cached_statement_cannot_create_an_index_unnoticed() -> None:
    machine, index = Sql(), "CREATE INDEX i ON t (date(v))"
    machine.run("UPDATE t SET v = 'now'", swallow(index))
    machine.run("SELECT date('now')")
    with pytest.raises(RejectEntry):
        machine.run(index)


@pytest.mark.usefixtures("clock")
def test_an_index_can_have_a_function_and_a_collation_of_the_program() -> None:
    class Configured(Sql):
        schema = "CREATE TABLE t (v COLLATE c); CREATE INDEX i ON t (f(date(v)))"

        def configure(self, db: sqlite3.Connection) -> None:
            db.create_function("f", 1, str, deterministic=True)
            db.create_collation("c", lambda a, b: (a > b) - (a < b))
            db.row_factory = sqlite3.Row

    machine = Configured()
    machine.run("INSERT INTO t VALUES (datetime('now'))")
    with pytest.raises(RejectEntry):
        machine.run("INSERT INTO t VALUES ('now')")


# -- defaults and triggers that no entry can run --------------------------------------------

TRIGGER = "CREATE TABLE u (a, b); CREATE TRIGGER x {} ON u BEGIN SELECT {}; END"
NEVER_WORKS = [
    LOCAL_DEFAULT,
    "CREATE TABLE u (a DEFAULT x'ff', b DEFAULT (sqlite_version()))",
    "CREATE TABLE u (a CHECK (date(a, 'utc')))",
    "CREATE TABLE u (a CHECK (a < date('now')))",
    "CREATE TABLE u (a DEFAULT (date())); CREATE INDEX i ON u (date(a))",
    TRIGGER.format("AFTER INSERT", "strftime('%H', new.a, '+1 day', 'LocalTime')"),
    TRIGGER.format("BEFORE UPDATE OF b", "datetime(new.a, 'utc')"),
    TRIGGER.format("AFTER DELETE", "total_changes()"),
    """CREATE VIEW u AS SELECT 1 AS a;
    CREATE TRIGGER x INSTEAD OF UPDATE ON u BEGIN SELECT date(0, 'utc'); END""",
]


@pytest.mark.parametrize("script", NEVER_WORKS)
def test_no_cluster_may_begin_with_such_a_schema_or_step(script: str) -> None:
    for kind in (release(script), release(Sql.schema, script)):
        assert "`u`" in kind().first_state_problem()


def test_the_suite_refuses_such_a_schema() -> None:
    class Suite(StateMachineSuite):
        def make(self) -> SqliteStateMachine:
            return release(LOCAL_DEFAULT)()

        def entries(self) -> list[bytes]:
            return [b"x"]

    with pytest.raises(AssertionError, match="`u`"):
        Suite().test_a_cluster_can_begin_with_the_first_state()


def test_an_existing_cluster_can_use_such_a_schema() -> None:
    """Its entries may always give that column a value."""
    machine = release(LOCAL_DEFAULT)()
    with FakeClock():
        machine.run("INSERT INTO u VALUES (1, 1)")
        with pytest.raises(RejectEntry):
            machine.run("INSERT INTO u (a) VALUES (1)")


@pytest.mark.parametrize("script", NEVER_WORKS)
def test_only_a_migration_with_a_time_refuses_such_a_step(tmp_path: Path, script: str) -> None:
    machine = release(Sql.schema, script)(database_of(Sql, tmp_path))
    before = machine.dump()
    with FakeClock(), pytest.raises(ConfigError, match="`u`"):
        switch(machine)
    assert (machine.dump(), machine.applied_index()) == (before, 1)
    switch(machine)  # the replay of an entry of release 0.3
    assert machine.applied_index() == 2


@pytest.mark.usefixtures("clock")
@pytest.mark.parametrize(
    ("script", "steps"),
    [
        (LOCAL_DEFAULT, ["ALTER TABLE u ADD b"]),
        (LOCAL_DEFAULT, ["ALTER TABLE u RENAME TO renamed"]),
        (LOCAL_DEFAULT, [f"DROP TABLE u; {LOCAL_DEFAULT}"]),
        (Sql.schema, [LOCAL_DEFAULT, "ALTER TABLE u DROP at"]),
    ],
)
def test_a_migration_is_refused_only_for_what_it_adds(
    tmp_path: Path, script: str, steps: list[str]
) -> None:
    machine = release(script, *steps)(database_of(release(script), tmp_path))
    switch(machine)
    assert machine.applied_index() == 2


# -- new databases --------------------------------------------------------------------------

NEED_A_TIME: list[Any] = [
    "INSERT INTO stamped (v) VALUES (1)",
    "UPDATE t SET v = date('now')",
    "INSERT INTO t (v) VALUES (randomblob(16))",
    lambda machine: machine.db.execute("UPDATE stamped SET at = ?", (str(machine.now),)),
    lambda machine: machine.uuid4(),
]


@pytest.mark.usefixtures("clock")
def test_a_schema_gets_no_time_even_in_a_test() -> None:
    with pytest.raises(ConfigError, match="`schema`"):
        release(f"{Sql.schema}\n; {NEED_A_TIME[0]}")().applied_index()


@pytest.mark.usefixtures("clock")
@pytest.mark.parametrize("step", NEED_A_TIME)
def test_a_step_that_would_stop_new_members_is_refused_at_its_first_start(
    tmp_path: Path, step: Any
) -> None:
    path = database_of(Sql, tmp_path)
    for machine in (release(Sql.schema, step)(path), release(Sql.schema, step)()):
        with pytest.raises(ConfigError, match=r"version 2.*if self\.entry_index"):
            machine.applied_index()
    assert Sql(path).applied_index() == 1


@pytest.mark.slow
@pytest.mark.usefixtures("clock")
def test_a_backfill_gets_the_time_and_a_new_database_needs_none(tmp_path: Path) -> None:
    def guarded(machine: Any) -> None:
        if machine.entry_index:
            machine.db.execute("UPDATE t SET v = ?", (machine.now.year,))

    backfill = "UPDATE stamped SET at = CURRENT_TIMESTAMP, r = random(), v = datetime('now')"
    kind = release(Sql.schema, backfill, guarded)
    machine = kind(database_of(Sql, tmp_path, "INSERT INTO stamped VALUES (0, 0, 0)"))
    switch(machine)
    select = "SELECT stamped.v, at, r != 0, t.v FROM stamped, t"
    assert machine.run(select) == [(STAMP, STAMP, 1, 2030)]
    assert kind().dump() == Sql().dump()


def test_the_first_start_refuses_no_step_that_the_database_has_run(tmp_path: Path) -> None:
    backfill = "UPDATE t SET v = date()"  # only a new database has a row
    path = database_of(Sql, tmp_path, "DELETE FROM t")
    with closing(release(Sql.schema, "SELECT 1")(path)) as machine:
        switch(machine)
    assert release(Sql.schema, backfill, "SELECT 1")(path).applied_index() == 2


def test_another_failure_of_a_step_keeps_its_error(tmp_path: Path) -> None:
    kind = release(Sql.schema, "no SQL")
    assert kind(database_of(Sql, tmp_path)).applied_index() == 1
    with pytest.raises(sqlite3.OperationalError, match="syntax"):
        kind().applied_index()


# -- settings of the machine and of the program ---------------------------------------------


class Distrusting(SqliteStateMachine):
    schema = """CREATE TABLE t (at DEFAULT CURRENT_TIMESTAMP);
    CREATE VIEW days AS SELECT date(at) FROM t"""

    def configure(self, db: sqlite3.Connection) -> None:
        db.execute("PRAGMA trusted_schema = OFF")

    def apply(self, data: bytes) -> bytes:
        self.db.execute("INSERT INTO t DEFAULT VALUES")
        return b""


@pytest.mark.usefixtures("clock")
def test_defaults_and_views_work_without_a_trusted_schema() -> None:
    machine = Distrusting()
    machine.apply(b"")
    assert machine.db.execute("SELECT * FROM days").fetchall() == [(STAMP[:10],)]


@pytest.mark.usefixtures("clock")
def test_a_read_does_not_convert_now_to_utc_again(monkeypatch: pytest.MonkeyPatch) -> None:
    try:
        with monkeypatch.context() as patch:
            patch.setenv("TZ", "KST-9")
            tzset()
            select = "SELECT datetime('now', 'utc'), time('now', 'localtime')"
            assert Distrusting().db.execute(select).fetchall() == [(STAMP, "12:04:01")]
    finally:
        tzset()
