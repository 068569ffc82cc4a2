"""`SqliteStateMachine` gives each member the same effect, or refuses. These tests need no node."""

from __future__ import annotations

import gc
import lzma
import sqlite3
import subprocess
import sys
import threading
import weakref
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, nullcontext, suppress
from decimal import Decimal
from io import BytesIO
from pathlib import Path
from typing import Any

import pytest

from raftify import ConfigError, RejectEntry, SqliteStateMachine
from raftify.errors import StorageError, UnsupportedSnapshot

Step = str | Callable[[sqlite3.Connection], object]
LAST = 2**63 - 1


class Sql(SqliteStateMachine):
    schema = """
        CREATE TABLE t (id INTEGER PRIMARY KEY, v UNIQUE);
        CREATE TABLE child (parent REFERENCES t DEFERRABLE INITIALLY DEFERRED);
        CREATE TABLE stamped (v, at DEFAULT CURRENT_TIMESTAMP, r DEFAULT (random()));
        CREATE TABLE "k ""x" (a COLLATE NOCASE, b, PRIMARY KEY (b DESC, a)) WITHOUT ROWID;
        INSERT INTO t VALUES (1, 'one') -- a comment at the end"""

    def apply(self, steps: tuple[Step, ...]) -> Any:
        results = [s(self.db) if callable(s) else self.db.execute(s).fetchall() for s in steps]
        return results[-1]

    def run(self, *steps: Step) -> Any:
        self.entry_index += 1
        return self.apply(steps)


def swallow(sql: str) -> Callable[[sqlite3.Connection], None]:
    def step(db: sqlite3.Connection) -> None:
        with suppress(Exception):
            db.execute(sql)

    return step


def use_with(db: sqlite3.Connection) -> None:
    with db:
        db.execute("INSERT INTO t VALUES (8, 8)")


def fill(machine: Sql, rows: int) -> None:
    values = [(f"{machine.entry_index} {n}".ljust(200),) for n in range(rows)]
    machine.run(lambda db: db.executemany("INSERT INTO t (v) VALUES (?)", values))


REFUSED: list[Step] = [
    "COMMIT", "END", "ROLLBACK", "BEGIN IMMEDIATE", use_with,
    lambda db: db.commit(), lambda db: db.rollback(), lambda db: db.executescript("BEGIN; END"),
    lambda db: db.cursor().executescript("COMMIT"), "PRAGMA data_version",
    "PRAGMA foreign_keys = OFF", lambda db: db.deserialize(b"x"),
    lambda db: setattr(db, "isolation_level", None),
    "SELECT random()", "SELECT RandomBlob(2)", "SELECT CURRENT_TIME", "SELECT total_changes()",
    "SELECT sqlite_version()", "INSERT INTO stamped (v, r) VALUES (1, 1)",
    "INSERT INTO stamped (v, at) VALUES (1, 1)", "SELECT date()", "SELECT strftime('%s')",
    "SELECT date('N' || 'ow')", "SELECT date(x'6e6f77')", "SELECT date('2020-01-01', 'localtime')",
    "SELECT datetime(0, 'unixepoch', 'utc')", lambda db: db.execute("SELECT time(?)", ("now",)),
    "SELECT date(column1) FROM (VALUES ('2020-01-01'), ('2020-01-02'), ('now'))",
    "ATTACH ':memory:' AS m", "CREATE TEMP TABLE x (a)", "CREATE TABLE TEMP.x (a)",
    "CREATE TEMP VIEW x AS SELECT 1", "CREATE TEMP TRIGGER x INSERT ON t BEGIN SELECT 1; END",
    "CREATE TRIGGER temp.x INSERT ON main.t BEGIN SELECT 1; END",
    "CREATE VIRTUAL TABLE temp.x USING fts5(a)", "ANALYZE", "PRAGMA optimize",
    "PRAGMA case_sensitive_like = 1", "PRAGMA Writable_Schema = 1",
    "SELECT * FROM pragma_page_count", "SELECT * FROM pragma_database_list", "SELECT * FROM dbstat",
    "PRAGMA table_info(_raftify)",  # an old log can have such a rejected entry
    "DELETE FROM _raftify", "DROP TABLE _RAFTIFY", "ALTER TABLE _raftify RENAME TO x",
    "CREATE TRIGGER x INSERT ON _raftify BEGIN SELECT RAISE(IGNORE); END",
    "INSERT INTO t VALUES (9, 'one')", "INSERT OR ROLLBACK INTO t VALUES (9, 'one')",
    swallow("INSERT OR ROLLBACK INTO t VALUES (9, 'one')"), "INSERT INTO child VALUES (77)",
    "INSERT INTO t VALUES ('text', 1)", f"INSERT INTO t VALUES ({LAST}, 'last')",
    lambda db: db.executemany("INSERT INTO t (id) VALUES (?)", [(LAST,), (None,)]),
    lambda db: db.execute("SELECT ?", (2**63,)), "SELECT zeroblob(2000000000)",
]  # fmt: skip


@pytest.mark.parametrize("step", REFUSED, ids=lambda step: step if isinstance(step, str) else None)
@pytest.mark.parametrize("after", ["SELECT 1", "CREATE TABLE later (a)"])
def test_the_entry_is_rejected_and_undone(step: Step, after: str) -> None:
    machine = Sql()
    machine.run("INSERT INTO t VALUES (2, 2)")
    before = machine.dump()
    for _ in range(2):  # the second time, the statements are in the cache
        with pytest.raises(RejectEntry):
            machine.run("INSERT INTO t VALUES (3, 3)", step, after)
        assert (machine.dump(), machine.applied_index()) == (before, 1)
    machine.run("INSERT INTO t VALUES (3, 3)")


ALLOWED: list[tuple[Step, ...]] = [
    ("INSERT INTO child VALUES (5)", "INSERT INTO t VALUES (5, 'now')"),
    ("SELECT last_insert_rowid(), changes()",),
    (lambda db: db.execute("INSERT OR IGNORE INTO t (v) VALUES ('one')").lastrowid,),
    ("SELECT date('2020-02-28', '+2 days'), strftime('now', 0), julianday(NULL), time('x')",),
    ("CREATE INDEX by_day ON t (date(id))", "SELECT raftify.v FROM t AS raftify"),
    ("SAVEPOINT a", "DELETE FROM child", "ROLLBACK TO a", "RELEASE a", "SAVEPOINT left_open"),
    (lambda db: db.execute("INSERT INTO t (v) VALUES (10), (11), (12) RETURNING id").fetchone(),),
    ("ALTER TABLE t ADD COLUMN n NOT NULL DEFAULT 1 CHECK (n > 0)", "PRAGMA user_version = 2"),
    ("ALTER TABLE stamped RENAME TO s", "ALTER TABLE s RENAME v TO w", "ALTER TABLE s DROP w"),
    ("CREATE VIRTUAL TABLE f USING fts5(a)", "INSERT INTO f VALUES ('a b')"),
    ("INSERT INTO f VALUES ('b c')", "SELECT rowid, a FROM f('b') ORDER BY rowid"),
    ("CREATE VIRTUAL TABLE r USING rtree(id, a, b)", "INSERT INTO r VALUES (1, 2, 3)"),
    ("INSERT INTO r VALUES (2, 2, 3)", "SELECT * FROM r", "DROP TABLE r"),
    (lambda db: db.executescript("CREATE TABLE x (a DEFAULT ';'); DROP TABLE x -- end").rowcount,),
    ("SELECT value FROM json_each('[1]')",),
    ("CREATE TABLE a (id INTEGER PRIMARY KEY AUTOINCREMENT, raftify)",),
    ("INSERT INTO a DEFAULT VALUES",),
    ("UPDATE a SET raftify = CAST(x'ff' AS TEXT)", """INSERT INTO "k ""x" VALUES (1, 2), (2, 1)"""),
    (swallow("INSERT INTO t (v) VALUES ('one')"), swallow("COMMIT"), "DROP TABLE s"),
]  # fmt: skip


@pytest.mark.slow
def test_a_restart_or_a_restore_changes_no_effect(tmp_path: Path) -> None:
    steady, restored = Sql(), Sql()
    for index, steps in enumerate(ALLOWED):
        with closing(Sql(tmp_path / "db")) as restarted:
            restarted.entry_index = restarted.applied_index()
            restored.entry_index = index
            restored.restore(steady.snapshot())
            assert steady.run(*steps) == restarted.run(*steps) == restored.run(*steps)
            assert steady.digest() == restarted.digest() == restored.digest()


def test_a_swallowed_full_disk_stops_the_node() -> None:
    class Small(Sql):
        def configure(self, db: sqlite3.Connection) -> None:
            db.execute("PRAGMA max_page_count = 20")

    machine = Small()
    with pytest.raises(StorageError, match="full"):
        machine.run(swallow("SELECT random()"), swallow("INSERT INTO t (v) VALUES (zeroblob(1e6))"))
    assert machine.applied_index() == 0

    def fill_in_a_handler(db: sqlite3.Connection) -> None:
        try:
            db.execute("INSERT INTO t VALUES (1, 1)")
        except* sqlite3.IntegrityError:
            swallow("INSERT INTO t (v) VALUES (zeroblob(1e6))")(db)

    with pytest.raises(StorageError, match="full"):
        machine.run(fill_in_a_handler)


def test_a_constraint_keeps_its_error_in_a_handler_of_the_rows() -> None:
    def rows(db: sqlite3.Connection) -> Iterator[tuple[str]]:
        try:
            raise KeyError
        except KeyError:
            db.execute("INSERT INTO t VALUES (1, 1)")
        yield ("two",)

    with pytest.raises(RejectEntry, match="UNIQUE"):
        Sql().run(lambda db: db.executemany("INSERT INTO t (v) VALUES (?)", rows(db)))


def test_no_script_runs_after_a_swallowed_rollback() -> None:
    machine = Sql()
    before = machine.dump()
    with pytest.raises(RejectEntry):
        machine.run(
            swallow("INSERT OR ROLLBACK INTO t VALUES (1, 1)"),
            lambda db: db.executescript("DELETE FROM t"),
        )
    assert machine.dump() == before


def test_a_mistake_in_the_sql_is_no_rejection() -> None:
    """Another version of SQLite could run the statement."""
    with pytest.raises(sqlite3.OperationalError, match="no such function"):
        Sql().run(swallow("SELECT random()"), "SELECT of_a_later_version()")


def test_no_input_looks_like_a_fault_of_the_machine() -> None:
    machine = Sql()
    fill(machine, 2)
    in_progress = pytest.raises(sqlite3.OperationalError, match="in progress")
    # On an older SQLite, `execute` completes the statement, so none is in progress.
    with in_progress if sqlite3.sqlite_version_info >= (3, 39) else nullcontext():
        machine.run("SAVEPOINT a", lambda db: db.execute("DELETE FROM t RETURNING v"), "RELEASE a")
    with pytest.raises(MemoryError):
        machine.run(lambda _: "x" * 2**62)
    machine.run("INSERT INTO stamped VALUES ('a', 0, 0)", lambda db: db.blobopen("stamped", "v", 1))


@pytest.mark.parametrize(
    ("value", "expected"), [(2**63, RejectEntry), (Decimal(1), sqlite3.ProgrammingError)]
)
@pytest.mark.parametrize("before", ["SELECT * FROM t", "INSERT INTO t VALUES (1, 1)"])
@pytest.mark.parametrize("is_many", [False, True])
def test_a_value_that_cannot_be_bound_has_one_error_after_any_statement(
    value: object, expected: type[Exception], before: str, is_many: bool
) -> None:
    def update(db: sqlite3.Connection, value: object) -> None:
        sql = "UPDATE t SET v = ? WHERE id = 1"
        with suppress(sqlite3.IntegrityError):
            unfinished.append(db.execute(before))
        _ = db.executemany(sql, [(value,)]) if is_many else db.execute(sql, (value,))

    machine = Sql()
    unfinished: list[sqlite3.Cursor] = []
    fill(machine, 3)
    machine.run(lambda db: update(db, 5))  # the statement is in the cache now
    for member in (machine, Sql.decode(machine.encode())):
        with pytest.raises(expected, match=r"too large|binding"):
            member.run(lambda db: update(db, value))


def test_apply_can_call_itself_within_one_transaction() -> None:
    machine = Sql()
    with pytest.raises(RejectEntry):
        machine.run(lambda _: machine.apply(("DELETE FROM t",)), "SELECT random()")
    assert machine.run(lambda _: machine.apply(("SELECT v FROM t",))) == [("one",)]


def test_two_nodes_cannot_share_a_file(tmp_path: Path) -> None:
    first, second = Sql(tmp_path / "db"), Sql(tmp_path / "db")
    second.applied_index()
    first.run("SELECT 1")
    with pytest.raises(StorageError, match="its own file"):
        second.run("SELECT 1")


def test_only_apply_can_write() -> None:
    machine, insert = Sql(), "INSERT INTO t (v) VALUES (NULL)"
    failures = []

    def write() -> None:
        try:
            machine.db.execute(insert)
        except sqlite3.OperationalError as error:
            failures.append(error)

    thread = threading.Thread(target=write)
    machine.run(insert, lambda _: thread.start(), lambda _: thread.join())
    write()
    assert len(failures) == 2
    assert machine.db.execute("SELECT count(*), date('now') > '2000' FROM t").fetchall() == [(2, 1)]


@pytest.mark.parametrize("begin", ["BEGIN", "SAVEPOINT a"])
def test_a_read_cannot_begin_a_transaction(begin: str) -> None:
    """After the next entry, `db` would be another connection."""
    machine = Sql()
    for run in (machine.db.execute, machine.db.executescript):
        with pytest.raises(sqlite3.ProgrammingError):
            run(begin)
        assert not machine.db.in_transaction


def test_a_failed_script_of_a_read_does_not_disturb_later_reads() -> None:
    machine = Sql()
    with pytest.raises(sqlite3.ProgrammingError):
        machine.db.executescript("BEGIN; SELECT * FROM t; SELECT * FROM missing; COMMIT")
    assert machine.db.execute("SELECT count(*) FROM t").fetchone() == (1,)
    fill(machine, 5)
    assert machine.db.execute("SELECT count(*) FROM t").fetchone() == (6,)


def test_a_forgotten_read_does_not_hide_later_entries() -> None:
    machine = Sql()
    fill(machine, 5)
    cursor = machine.db.execute("SELECT * FROM t")  # as in the traceback of a failed query
    assert machine.db.execute("SELECT count(*) FROM t").fetchone() == (6,)
    fill(machine, 5)
    assert machine.db.execute("SELECT count(*) FROM t").fetchone() == (11,)
    cursor.close()


def test_a_forgotten_cursor_of_apply_does_not_block_later_entries() -> None:
    machine = Sql()
    fill(machine, 5)
    kept = [machine.run(lambda db: db.execute("UPDATE t SET v = v || 'x' RETURNING v"))]
    kept.append(machine.run(lambda db: db.execute("SELECT * FROM t")))
    machine.run("DROP TABLE stamped")


@pytest.mark.slow
@pytest.mark.parametrize("has_old_reader", [False, True])
def test_a_snapshot_has_the_state_of_its_beginning(tmp_path: Path, has_old_reader: bool) -> None:
    machine, copy, file = Sql(tmp_path / "db"), Sql(), BytesIO()
    fill(machine, 5000)
    cursor = machine.db.execute("SELECT * FROM t" if has_old_reader else "SELECT 1 WHERE 0")
    machine.run("UPDATE t SET v = v || 'a'")
    before = machine.dump()
    finish = machine.write_snapshot(file)
    cursor.close()
    for _ in range(5):
        machine.run("UPDATE t SET v = 'b' || v")
        checkpoint = (
            "import sqlite3, sys; sqlite3.connect(sys.argv[1]).execute('PRAGMA wal_checkpoint')"
        )
        subprocess.run([sys.executable, "-c", checkpoint, tmp_path / "db"], check=True)
    machine.restore(Sql().snapshot())
    finish()
    copy.restore(file.getvalue())
    assert copy.dump() == before
    assert copy.db.execute("PRAGMA quick_check").fetchall() == [("ok",)]
    assert not [*(tmp_path / "db-scratch").iterdir()]


def rows_in_another_process(path: Path) -> int:
    program = """import sqlite3, sys; db = sqlite3.connect(sys.argv[1])
print(db.execute('SELECT count(*) FROM t').fetchone()[0]); db.close()"""
    return int(subprocess.check_output([sys.executable, "-c", program, path]))


def test_each_connection_that_can_make_a_checkpoint_syncs_it(tmp_path: Path) -> None:
    """The power cuts mostly meet the checkpoints of snapshots, and rarely those of the writer."""
    machine = Sql(tmp_path / "db")
    finish = machine.write_snapshot(BytesIO())
    connections = machine._file.writer, *machine._file._wal.pins
    assert [db.own("PRAGMA synchronous")[0][0] > 0 for db in connections] == [True, True]
    finish()


@pytest.mark.slow
def test_another_program_can_read_after_a_snapshot(tmp_path: Path) -> None:
    """If this process had lost its locks, the other one would delete the WAL."""
    machine = Sql(tmp_path / "db")
    machine.snapshot()
    for rows in (2, 3):
        fill(machine, 1)
        assert rows_in_another_process(tmp_path / "db") == rows


def test_a_block_stores_its_last_index() -> None:
    machine = Sql()
    with machine.batch():
        machine.run("SELECT 1")
        machine.entry_index = 9
    assert machine.applied_index() == 9


def test_a_setting_in_the_schema_is_refused() -> None:
    """It would last only until the first restart."""

    class Setting(Sql):
        schema = "PRAGMA case_sensitive_like = ON"

    with pytest.raises(ConfigError, match="PRAGMA"):
        Setting().applied_index()


@pytest.mark.parametrize("mode", ["OFF", "MEMORY", "DELETE"])
def test_another_journal_mode_is_refused(mode: str) -> None:
    class Tuned(Sql):
        def configure(self, db: sqlite3.Connection) -> None:
            db.execute(f"PRAGMA journal_mode = {mode}")

    with pytest.raises(ConfigError, match="journal_mode"):
        Tuned().applied_index()


def test_an_asynchronous_migrate_is_refused() -> None:
    """A new database would get its version without the steps."""

    class Asynchronous(Sql):
        async def migrate(self) -> None: ...

    with pytest.raises(ConfigError, match="migrate"):
        Asynchronous()


def test_a_start_deletes_the_copy_that_a_crash_has_left(tmp_path: Path) -> None:
    leftover = tmp_path / "db-scratch" / "copy"
    leftover.parent.mkdir()
    leftover.touch()
    Sql(tmp_path / "db").applied_index()
    assert not leftover.exists()


def test_a_failed_restore_keeps_the_state() -> None:
    machine, other = Sql(), Sql()
    fill(machine, 5)
    fill(other, 500)
    before = machine.dump()
    for data in (b"", b"no database" * 99, other.snapshot()[:50_000]):
        with pytest.raises((UnsupportedSnapshot, StorageError)):
            machine.restore(data)
        assert machine.dump() == before


def test_a_changed_schema_is_refused(tmp_path: Path) -> None:
    class Indented(Sql):
        schema = Sql.schema.replace("    ", " ")

    class Edited(Sql):
        schema = Sql.schema + "\n; CREATE TABLE new (a)"

    for kind in (Sql, Indented):
        with closing(kind(tmp_path / "db")) as machine:
            machine.applied_index()
    with pytest.raises(ConfigError, match="another `schema`"):
        Edited(tmp_path / "db").applied_index()
    with pytest.raises(UnsupportedSnapshot):
        Edited().restore(Sql().snapshot())


@pytest.mark.slow
def test_the_digest_finds_a_difference_in_a_large_table() -> None:
    first, second = Sql(), Sql()
    for machine in (first, second):
        fill(machine, 10_000)
        machine.run("UPDATE t SET v = 'x' WHERE id = " + ("3000" if machine is first else "0"))

    def differs(index: int) -> bool:
        first.entry_index = second.entry_index = index
        return first.digest() != second.digest()

    assert differs(0)
    assert 0 < sum(map(differs, range(1, 101))) < 100


@pytest.mark.slow
def test_the_files_are_closed_without_a_call(tmp_path: Path) -> None:
    machine = Sql(tmp_path / "db")
    machine.run("SELECT date(0)")
    reference = weakref.ref(machine)
    del machine
    gc.collect()
    assert reference() is None
    assert sorted(path.name for path in tmp_path.iterdir()) == ["db"]


@pytest.mark.slow
def test_an_older_object_for_the_same_file_does_not_release_the_locks(tmp_path: Path) -> None:
    older, machine = Sql(tmp_path / "db"), Sql(tmp_path / "db")
    older.applied_index()
    fill(machine, 1)
    older.close()
    gc.collect()
    assert rows_in_another_process(tmp_path / "db") == 2
    fill(machine, 1)
    assert rows_in_another_process(tmp_path / "db") == 3


def test_decode_does_not_use_the_file_of_a_node(tmp_path: Path) -> None:
    class Fixed(Sql):
        def __init__(self) -> None:
            super().__init__(tmp_path / "db")

    machine = Fixed()
    data = machine.encode()
    fill(machine, 1)
    assert Fixed.decode(data).dump() == Sql().dump() != machine.dump()


@pytest.mark.slow
def test_a_full_disk_during_a_restore_keeps_the_state() -> None:
    machine, large = Sql(), Sql()
    machine.run("SELECT 1")
    machine._file.writer.own("PRAGMA max_page_count = 20")
    fill(large, 5000)
    before = machine.dump()
    with pytest.raises(StorageError, match="full"):
        machine.restore(large.snapshot())
    assert (machine.dump(), machine.applied_index()) == (before, 1)


@contextmanager
def largest_file(size: int) -> Iterator[None]:
    """Let the kernel refuse each write beyond `size` bytes of a file, as on a full disk."""
    resource = pytest.importorskip("resource")
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (size, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)


# The small entry fails in its commit. The large one exceeds the cache, and fails in a statement.
@pytest.mark.slow
@pytest.mark.parametrize("size", [100_000, 5_000_000])
def test_a_disk_that_fills_while_the_wal_grows_keeps_the_entries_and_the_snapshot(
    tmp_path: Path, size: int
) -> None:
    machine, file = Sql(tmp_path / "db"), BytesIO()
    insert = swallow(f"INSERT INTO stamped VALUES (zeroblob({size}), 0, 0)")
    fill(machine, 10)
    at_snapshot = machine.dump()
    finish = machine.write_snapshot(file)  # until its end, no checkpoint can empty the WAL
    fill(machine, 5000)
    before = machine.dump(), machine.applied_index()
    with largest_file((tmp_path / "db-wal").stat().st_size + 50_000):
        with pytest.raises(StorageError):
            machine.run(insert)
        finish()
        machine.close()
    assert Sql.decode(file.getvalue()).dump() == at_snapshot

    restarted = Sql(tmp_path / "db")
    assert (restarted.dump(), restarted.applied_index()) == before
    restarted.run(insert)
    assert restarted.db.execute("SELECT length(v) FROM stamped").fetchall() == [(size,)]


# With space for all of the snapshot, only the WAL is too large, because its pages have headers.
@pytest.mark.slow
@pytest.mark.parametrize(("share", "error"), [(0.5, OSError), (1, StorageError)])
def test_a_restore_can_be_repeated_after_its_copy_or_its_wal_has_filled_the_disk(
    tmp_path: Path, share: float, error: type[Exception]
) -> None:
    machine, large = Sql(tmp_path / "db"), Sql()
    fill(machine, 1)
    fill(large, 5000)
    before, snapshot = machine.dump(), large.snapshot()
    machine.entry_index = 9
    with largest_file(int(share * len(snapshot))), pytest.raises(error):
        machine.restore(snapshot)
    assert not [*(tmp_path / "db-scratch").iterdir()]
    machine.close()

    assert (machine.dump(), machine.applied_index()) == (before, 1)
    machine.restore(snapshot)
    assert (machine.dump(), machine.applied_index()) == (large.dump(), 9)


# -- migrations -----------------------------------------------------------------------------


class Shop(Sql):
    schema = """CREATE TABLE parents (id INTEGER PRIMARY KEY);
        CREATE TABLE children (parent REFERENCES parents ON DELETE CASCADE);
        INSERT INTO parents VALUES (1); INSERT INTO children VALUES (1)"""


class RebuiltShop(Shop):
    machine_version = 3
    last_step = "ALTER TABLE parents ADD COLUMN age"

    def migrate(self) -> None:
        if self.cluster_version == 2:
            self.db.execute("CREATE TABLE new (id INTEGER PRIMARY KEY, name NOT NULL)")
            self.db.execute("INSERT INTO new SELECT id, '' FROM parents")
            self.db.execute("DROP TABLE parents")
            self.db.execute("ALTER TABLE new RENAME TO parents")
        else:
            self.db.execute(self.last_step)


def upgraded(last_step: str = RebuiltShop.last_step) -> tuple[RebuiltShop, Callable[[], None]]:
    """Return a new release with a state of version 1, and a function for the switch."""
    machine = RebuiltShop()
    machine.entry_index = 5
    machine.restore(Shop().snapshot())
    machine.last_step = last_step

    def switch() -> None:
        with machine.batch():
            machine.entry_index = 6
            for machine.cluster_version in (2, 3):
                machine.migrate()

    return machine, switch


def test_a_new_database_equals_a_migrated_one_and_keeps_the_rows_of_a_rebuilt_table() -> None:
    machine, switch = upgraded()
    switch()
    assert machine.dump() == RebuiltShop().dump()
    assert machine.run("SELECT * FROM parents, children") == [(1, "", None, 1)]
    assert machine.run("DELETE FROM parents", "SELECT * FROM children") == []


@pytest.mark.parametrize(
    ("last_step", "error"),
    [
        ("no SQL", sqlite3.Error),
        ("DELETE FROM parents", ConfigError),
        ("SELECT random()", RejectEntry),
    ],
)
def test_a_failed_step_undoes_all_steps(last_step: str, error: type[Exception]) -> None:
    machine, switch = upgraded(last_step)
    with pytest.raises(error):
        switch()
    assert (machine.dump(), machine.applied_index()) == (Shop().dump(), 5)
    with pytest.raises(RejectEntry, match="FOREIGN KEY"):
        machine.run("INSERT INTO children VALUES (2)")


def test_a_migration_keeps_the_setting_of_the_program() -> None:
    class Unchecked(RebuiltShop):
        def configure(self, db: sqlite3.Connection) -> None:
            db.execute("PRAGMA foreign_keys = OFF")

    assert Unchecked().run("DELETE FROM parents", "SELECT * FROM children") == [(1,)]


def test_the_new_tables_of_a_later_release_are_refused(tmp_path: Path) -> None:
    RebuiltShop(tmp_path / "db").applied_index()
    with pytest.raises(ConfigError, match="a later release"):
        Shop(tmp_path / "db").applied_index()


def test_the_snapshot_and_the_digest_of_an_earlier_release_of_raftify() -> None:
    machine = RebuiltShop()
    machine.restore(
        lzma.decompress(Path(__file__).with_name("data").joinpath("sqlite-1.xz").read_bytes())
    )
    assert machine.dump() == RebuiltShop().dump()
    assert machine.digest().hex()[:16] == "ca91cb059f7d2760"
