"""`SqlAlchemyStateMachine`: its transactions, its errors, and a rollout with Alembic."""

import asyncio
import gc
import shutil
import sqlite3
import subprocess
import sys
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from importlib import import_module
from types import SimpleNamespace

import pytest

from raftify import AbstractLogEntry, ApplyFailed, ConfigError, RejectEntry
from raftify.errors import StorageError
from raftify.testing import FakeClock, StateMachineSuite
from tests.support.ports import free_address
from tests.support.simulation import simulated, start_with

pytestmark = pytest.mark.slow
sa = pytest.importorskip("sqlalchemy")
orm = pytest.importorskip("sqlalchemy.orm")
SqlAlchemyStateMachine = pytest.importorskip("raftify.sqlalchemy").SqlAlchemyStateMachine


class Base(orm.DeclarativeBase):
    pass


links = sa.Table(
    "links",
    Base.metadata,
    sa.Column("item", sa.ForeignKey("items.id")),
    sa.Column("tag", sa.ForeignKey("tags.id")),
)


class Tag(Base):
    __tablename__ = "tags"
    id = sa.Column(sa.Integer, primary_key=True)
    created = sa.Column(sa.DateTime, default=sa.func.now())


class Item(Base):
    __tablename__ = "items"
    id = sa.Column(sa.Integer, primary_key=True)
    name = sa.Column(sa.String)
    tags = orm.relationship(Tag, secondary=links)


SCHEMA = """
CREATE TABLE items (id INTEGER PRIMARY KEY, name TEXT UNIQUE);
CREATE TABLE tags (id INTEGER PRIMARY KEY, created);
CREATE TABLE links (item REFERENCES items, tag REFERENCES tags)
"""


class Runner(SqlAlchemyStateMachine):
    """Each entry and each query is a function of the engine."""

    schema = SCHEMA

    def apply(self, function):
        return function(self.engine)

    def query(self, function):
        return function(self.engine)


@pytest.fixture
def machine():
    yield (machine := Runner())
    machine.close()


def add(db, name):
    db.execute(sa.insert(Item).values(name=name))


def names(engine):
    with engine.connect() as db:
        return "".join(db.scalars(sa.select(Item.name).order_by(Item.id)))


def test_raftify_does_not_load_sqlalchemy():
    code = "import sys, raftify.cli.main; from raftify import *; print('sqlalchemy' in sys.modules)"
    assert subprocess.check_output([sys.executable, "-c", code], text=True) == "False\n"


# -- transactions ---------------------------------------------------------------------------


def caught_error_of_a_block(engine):
    with suppress(KeyError), engine.begin() as db:
        add(db, "x")
        raise KeyError
    with engine.begin() as db:
        add(db, "a")


def caught_violation(engine):
    with engine.begin() as db:
        add(db, "a")
    with pytest.raises(sa.exc.IntegrityError), engine.begin() as db:
        db.execute(sa.insert(Item), [{"name": "x"}, {"name": "a"}])


def nested_transactions(engine):
    with orm.Session(engine) as session, session.begin():
        session.add(Item(name="a"))
        with pytest.raises(sa.exc.IntegrityError), session.begin_nested():
            session.add_all([Item(name="x"), Item(name="a")])
        with session.begin_nested():
            session.add(Item(name="b"))


def rollback_of_a_session(engine):
    with orm.Session(engine) as session:
        for name, end in zip("axb", ("commit", "rollback", "commit"), strict=True):
            session.add(Item(name=name))
            session.flush()
            getattr(session, end)()
        add(session, "y")


def commit_inside_a_reading_connection(engine):
    with engine.connect() as outer:
        outer.execute(sa.select(sa.select(Item).cte())).all()
        with engine.begin() as inner:
            add(inner, "a")


def two_writers(engine):
    with engine.begin() as first, engine.connect() as second:
        add(first, "a")
        with pytest.raises(sa.exc.OperationalError, match="locked"):
            add(second, "x")


def autocommit(engine):
    with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as db:
        add(db, "a")
    with engine.connect() as db:
        add(db, "x")


def raw_connection(engine):
    raw = engine.raw_connection()
    raw.cursor().execute("INSERT INTO items (name) VALUES ('x')")
    raw.rollback()
    raw.close()


def table_without_a_commit(engine):
    with engine.connect() as db:
        db.exec_driver_sql("CREATE TABLE more AS SELECT 'a' AS name")
    with engine.begin() as db:
        db.exec_driver_sql("INSERT INTO items (name) SELECT name FROM more")


def read_that_resembles_a_write(engine):
    with engine.connect() as outer:
        outer.exec_driver_sql("-- DELETE\nWITH v AS (SELECT replace('a', 'b', 'c')) SELECT 1").all()
        with engine.begin() as inner:
            add(inner, "a")


def listener_for_foreign_keys(engine):
    sa.event.listen(engine, "connect", lambda db, _: db.cursor().execute("PRAGMA foreign_keys=ON"))
    with engine.begin() as db:
        add(db, "a")


def functions_of_sqlalchemy(engine):
    with engine.begin() as db:
        add(db, "a")
        add(db, "xx")
        db.execute(sa.delete(Item).where(Item.name.regexp_match("^x+$")))


@pytest.mark.parametrize(
    ("function", "expected"),
    [
        (caught_error_of_a_block, "a"),
        (caught_violation, "a"),
        (nested_transactions, "ab"),
        (rollback_of_a_session, "ab"),
        (commit_inside_a_reading_connection, "a"),
        (two_writers, "a"),
        (autocommit, "a"),
        (raw_connection, ""),
        (table_without_a_commit, "a"),
        (read_that_resembles_a_write, "a"),
        (listener_for_foreign_keys, "a"),
        (functions_of_sqlalchemy, "a"),
    ],
)
def test_an_entry_has_the_effect_of_plain_sqlalchemy(machine, tmp_path, function, expected):
    plain = sa.create_engine(f"sqlite:///{tmp_path}/plain", connect_args={"timeout": 0})
    with plain.begin() as db:
        db.connection.executescript(SCHEMA)
    function(plain)
    machine.apply(function)
    assert names(machine.engine) == names(plain) == expected
    plain.dispose()


def test_a_rollback_undoes_nested_commits_tables_and_unread_results(machine):
    def entry(engine):
        with engine.connect() as db:
            with db.begin_nested():
                add(db, "x")
            db.exec_driver_sql("CREATE TABLE more (n)")
            unread = db.exec_driver_sql(
                "WITH v AS (VALUES (1), (2)) INSERT INTO items (name) SELECT * FROM v RETURNING id"
            )
            db.rollback()
            return unread.returns_rows

    assert machine.apply(entry)
    assert names(machine.engine) == ""
    assert not sa.inspect(machine.engine).has_table("more")


def test_the_end_of_the_entry_rolls_back_and_not_the_collector(machine):
    def entry(engine):
        add(engine.connect(), "x")
        gc.collect()
        return names(engine)

    assert machine.apply(entry) == "x"
    assert names(machine.engine) == ""


def test_no_query_runs_beside_an_entry_with_which_it_could_share_a_session(machine):
    machine.session = orm.Session(machine.engine)
    assert (machine.has_views, Runner().has_views) == (False, True)


def test_a_kept_session_has_no_objects_of_an_earlier_call(machine):
    session = orm.Session(machine.engine, expire_on_commit=False)
    kept = Item(id=1, name="a")
    machine.apply(lambda _: session.add(Item(id=1, name="never flushed")))
    machine.apply(lambda _: (session.add(kept), session.commit()))
    for call, name in ((machine.apply, "b"), (machine.query, "c"), (machine.apply, "d")):
        machine.apply(lambda _, n=name: machine.db.execute("UPDATE items SET name = ?", (n,)))
        kept = call(lambda _: session.get(Item, 1))
        assert kept.name == name


def test_a_kept_connection_is_refused(machine):
    with machine.engine.connect() as of_a_read, pytest.raises(sqlite3.ProgrammingError):
        machine.apply(lambda _: add(of_a_read, "x"))
    kept = machine.apply(lambda engine: engine.connect())
    with kept, pytest.raises(sqlite3.ProgrammingError):
        machine.apply(lambda _: add(kept, "x"))


def test_association_rows_have_the_order_of_their_parents(machine):
    def create(engine):
        with orm.Session(engine) as session, session.begin():
            session.add_all(Item(tags=[Tag()]) for _ in range(30))

    def extend(engine):
        with orm.Session(engine, autoflush=False) as session, session.begin():
            for item in session.scalars(sa.select(Item).where(Item.id < 10)).all():
                item.tags.append(Tag())

    with FakeClock():
        machine.apply(create)
        machine.apply(extend)
    rows = machine.db.execute("SELECT item FROM links ORDER BY rowid").fetchall()
    assert [item for (item,) in rows] == [*range(1, 31), *range(1, 10)]
    with orm.Session(machine.engine) as session:
        assert session.get(Tag, 1).created == datetime.fromisoformat("2030-01-01")


def test_all_ways_to_fetch_continue_at_the_next_row(machine):
    numbers = "WITH RECURSIVE n(i) AS (SELECT 0 UNION SELECT i + 1 FROM n LIMIT 99) SELECT i FROM n"
    with machine.engine.connect() as db:
        result = db.exec_driver_sql(numbers)
        rows = [result.fetchone(), result.fetchone(), *result.fetchmany(7), *result.fetchall()]
    assert rows == [(i,) for i in range(99)]


def test_reads_on_other_threads_do_not_touch_a_running_entry(machine):
    together = threading.Barrier(20, timeout=30)

    def read(engine):
        with orm.Session(engine) as session:
            found = session.scalars(sa.select(Item.name)).all()
            together.wait()
            session.rollback()
            return found

    def entry(engine):
        with engine.begin() as db, ThreadPoolExecutor(together.parties) as pool:
            add(db, "a")
            return [*pool.map(machine.query, [read] * together.parties)]

    assert machine.apply(entry) == [[]] * together.parties
    assert names(machine.engine) == "a"


# -- errors ---------------------------------------------------------------------------------


def committing(*statements):
    def entry(engine):
        for statement in statements:
            with orm.Session(engine) as session, session.begin():
                session.execute(sa.text(statement))

    return entry


@pytest.mark.parametrize(
    ("statement", "error"),
    [
        ("INSERT INTO items (name) VALUES ('a')", RejectEntry),
        ("INSERT OR ROLLBACK INTO items (name) VALUES ('a')", RejectEntry),
        ("SELECT datetime(0, 'unixepoch', 'localtime')", RejectEntry),
        ("COMMIT", RejectEntry),
        ("UPDATE items SET name = datetime(0, 'unixepoch', 'localtime')", RejectEntry),
        ("SELECT * FROM missing", sqlite3.OperationalError),
    ],
)
def test_an_uncaught_error_undoes_the_commits_of_its_entry(machine, statement, error):
    with pytest.raises(error):
        machine.apply(committing("INSERT INTO items (name) VALUES ('a')", statement))
    assert names(machine.engine) == ""
    machine.apply(caught_error_of_a_block)
    assert names(machine.engine) == "a"


@pytest.mark.parametrize("caught", [(), (Exception,)])
def test_a_full_disk_is_a_storage_error(machine, caught):
    def entry(engine):
        machine.db.own("PRAGMA max_page_count = 20")
        with suppress(*caught):
            committing("INSERT INTO items (name) VALUES (zeroblob(1000000))")(engine)

    with pytest.raises(StorageError):
        machine.apply(entry)


def test_a_query_cannot_write(machine):
    with pytest.raises((sqlite3.Error, ConfigError)):
        machine.query(committing("INSERT INTO items (name) VALUES ('a')"))
    assert names(machine.engine) == ""


def test_a_read_can_be_the_first_use_of_a_new_database():
    class Migrating(Runner):
        machine_version = 2

        def migrate(self):
            caught_error_of_a_block(self.engine)

    assert names(Migrating().engine) == Migrating().query(names) == "a"


def test_an_async_apply_is_still_refused():
    class Waiting(Runner):
        async def apply(self, function):
            return None

    with pytest.raises(ConfigError):
        Waiting()


# -- the rollout of examples/alembic_rollout ------------------------------------------------


@pytest.fixture
def example():
    """The names of both releases of the example."""
    pytest.importorskip("alembic")
    releases = [import_module(f"examples.alembic_rollout.release{number}") for number in (1, 2)]
    return SimpleNamespace(**vars(releases[0]) | vars(releases[1]))


@pytest.mark.real
@pytest.mark.usefixtures("example")
async def test_the_example_runs_both_releases(tmp_path, capsys):
    await import_module("examples.alembic_rollout.__main__").main(tmp_path, free_address())
    assert capsys.readouterr().out.splitlines() == [
        "release 1: ['ann']",
        "release 2: [('ann', None), ('bob', 'bob@example.org')]",
    ]


def test_a_new_database_runs_all_revisions(example):
    columns = sa.inspect(example.Release2().engine).get_columns("users")
    assert [column["name"] for column in columns][3:] == ["email", "token", "token_created"]


@dataclass
class Last(AbstractLogEntry[str]):
    pass


def test_clients_write_and_read_during_the_rollout_of_a_column(example):
    def release(base, model):
        class Release(base):
            query_type = Last

            def query(self, _):
                with orm.Session(self.engine) as session:
                    return session.scalars(sa.select(model).order_by(-model.id)).first().name

        return Release

    @simulated(machine=release(example.Users, example.User), state_check_interval=2)
    async def roll_out(cluster):
        client, worker = cluster.client(timeout=60), cluster.client(timeout=60)
        written, is_done = [], False

        async def write():
            while not is_done:
                written.append(name := f"user{len(written)}")
                assert await client.propose(example.AddUser(name)) == len(written)
                assert await client.query(Last()) == name
                await asyncio.sleep(0.3)

        writer = asyncio.create_task(write())
        waiting = asyncio.create_task(worker.wait_for_version(2))
        nodes = cluster.running()
        for node in nodes:
            assert not waiting.done()
            await node.stop()
            start_with(node, release(example.Release2, example.NextUser))
            await asyncio.sleep(3)
            await node.raft.admin.transfer_leader(node.raft.get_id())  # it answers the queries
            await asyncio.sleep(3)
            assert node.raft.is_leader()
        assert await waiting == 2
        assert await nodes[0].raft.wait_for(lambda users: users.cluster_version >= 2)
        await cluster.join()
        is_done = True
        await writer
        await asyncio.sleep(5)
        await cluster.converge()
        assert len({node.machine.dump() for node in cluster.running()}) == 1
        assert not any(node.raft.metrics().problems for node in cluster.running())
        rows = nodes[0].machine.db.execute("SELECT name, email FROM users ORDER BY id").fetchall()
        assert [name for name, _ in rows] == written
        assert (rows[0][1], rows[-1][1]) == (None, f"{written[-1]}@example.org")

    roll_out()


VOLATILE_REVISION = """import datetime, uuid
import sqlalchemy as sa
from alembic import op
revision, down_revision = "keys", None
def upgrade():
    op.add_column("users", sa.Column("key", sa.String))
    users = sa.Table("users", sa.MetaData(), sa.Column("key", onupdate=lambda: str(uuid.uuid4())))
    op.execute(sa.update(users).values({}))
"""


def with_revision(example, folder, revision):
    """Return a release whose version 2 runs `revision` of the scripts in `folder`."""
    command, config = pytest.importorskip("alembic.command"), pytest.importorskip("alembic.config")

    class Release(example.Users):
        machine_version = 2

        def migrate(self):
            settings = config.Config(attributes={"machine": self})
            settings.set_main_option("script_location", str(folder))
            with self.engine.begin() as settings.attributes["connection"]:
                command.upgrade(settings, revision)

    return Release


async def install(cluster, example, release):
    await cluster.client().propose(example.AddUser("ann"))
    for node in cluster.running():
        await node.stop()
        start_with(node, release)
        await asyncio.sleep(3)
    await cluster.converge()


@pytest.mark.parametrize("folder", ["scripts", "site-packages/other"])
@pytest.mark.parametrize(
    "values", ["key=str(uuid.uuid4())", "key=str(datetime.datetime.now())", ""]
)
def test_a_volatile_revision_does_not_switch_the_cluster(example, tmp_path, folder, values):
    scripts = shutil.copytree(example.MIGRATIONS, tmp_path / folder)
    (scripts / "versions/keys.py").write_text(VOLATILE_REVISION.format(values))

    @simulated(machine=example.Users)
    async def roll_out(cluster):
        await install(cluster, example, with_revision(example, scripts, "keys"))
        assert {node.machine.cluster_version for node in cluster.running()} == {1}
        assert len({node.machine.dump() for node in cluster.running()}) == 1
        problems = (await cluster.leader()).raft.metrics().problems
        assert "migrate" in [problem.name for problem in problems]

    roll_out()


def test_the_revision_of_the_example_gives_all_members_the_same_values(example):
    @simulated(machine=example.Users)
    async def roll_out(cluster):
        await install(cluster, example, example.Release2)
        select = "SELECT token, token_created FROM users"
        [(token, created)] = {
            tuple(node.machine.db.execute(select).fetchone()) for node in cluster.running()
        }
        assert uuid.UUID(token).version == 4
        assert datetime.fromisoformat(created).tzinfo
        await cluster.join()  # a new database runs the revision, too
        await cluster.converge()
        assert len({node.machine.dump() for node in cluster.running()}) == 1

    roll_out()


def test_the_forms_that_name_a_deferred_column(example):
    model = example.NextUser
    with orm.Session(example.Users().engine) as session:
        assert session.scalar(sa.select(sa.func.count()).select_from(model)) == 0
        for read in (
            session.query(model).count,
            lambda: session.execute(sa.select(model.__table__)),
            lambda: session.execute(sa.select(sa.select(model).subquery())),
        ):
            with pytest.raises(sa.exc.OperationalError, match="no such column"):
                read()


def test_a_recording_finds_a_column_that_is_named_too_early(example, tmp_path):
    class Early(example.Release2):
        def apply(self, entry):
            with orm.Session(self.engine) as session:
                session.query(example.NextUser).count()
            return super().apply(entry)

    class Suite(StateMachineSuite):
        recordings = tmp_path / "recordings"

        def entries(self):
            return [example.AddUser(name) for name in "abca"]

        def make(self):
            return self.kind()

    suite = Suite()
    for suite.kind in (example.Users, example.Release2):
        with pytest.raises(pytest.fail.Exception, match="is new"):
            suite.test_recorded_versions_are_unchanged()
        suite.test_recorded_versions_are_unchanged()
    suite.kind = Early
    with pytest.raises((Exception, pytest.fail.Exception), match="no such column"):
        suite.test_recorded_versions_are_unchanged()


def test_a_copied_table_keeps_its_dependent_rows():
    alembic = pytest.importorskip("alembic.operations")
    migration = pytest.importorskip("alembic.migration")

    class Copying(Runner):
        schema = f"""{SCHEMA}; CREATE TABLE parts (item REFERENCES items ON DELETE CASCADE);
        INSERT INTO items VALUES (1, 'a'); INSERT INTO parts VALUES (1)"""
        machine_version = 2

        def migrate(self):
            with self.engine.begin() as db:
                op = alembic.Operations(migration.MigrationContext.configure(db))
                with op.batch_alter_table("items") as batch:
                    batch.alter_column("name", new_column_name="title", nullable=False)

    rows = Copying().db.execute("SELECT title FROM parts JOIN items ON item = id").fetchall()
    assert rows == [("a",)]


class Clocked(SqlAlchemyStateMachine):
    schema = SCHEMA

    def apply(self, data):
        created = sa.Column("created", sa.DateTime, default=datetime.now)
        with self.engine.begin() as db:
            db.execute(sa.Table("tags", sa.MetaData(), created).insert())
        return b""


@simulated(1, machine=Clocked)
async def test_a_default_from_the_clock_of_python_fails(cluster):
    with pytest.raises(ApplyFailed, match=r"self\.now"):
        await cluster.client().propose(b"x")


def test_a_file_with_a_revision_of_alembic_is_adopted_and_migrated(tmp_path):
    command = pytest.importorskip("alembic.command")
    config = pytest.importorskip("alembic.config").Config()
    config.set_main_option("script_location", str(tmp_path))
    (tmp_path / "versions").mkdir()
    (tmp_path / "env.py").write_text(
        "from alembic import context\n"
        "context.configure(connection=context.config.attributes['connection'])\n"
        "context.run_migrations()"
    )
    for name, before, sql in (
        ("a", None, "CREATE TABLE t AS SELECT 1 AS n"),
        ("b", "a", "ALTER TABLE t ADD m DEFAULT 2"),
    ):
        (tmp_path / "versions" / f"{name}.py").write_text(
            f"from alembic import op\nrevision, down_revision = {name!r}, {before!r}\n"
            f"def upgrade(): op.execute({sql!r})"
        )

    def upgrade(engine, revision):
        with engine.begin() as config.attributes["connection"]:
            command.upgrade(config, revision)

    class Adopting(SqlAlchemyStateMachine):
        machine_version = 2

        def migrate(self):
            upgrade(self.engine, "b")

        def apply(self, _):
            with self.engine.connect() as connection:
                return connection.execute(sa.text("SELECT * FROM t, alembic_version")).all()

    upgrade(sa.create_engine(f"sqlite:///{tmp_path}/db", poolclass=sa.NullPool), "a")
    with pytest.raises(ConfigError, match="alembic_version"):
        Adopting(tmp_path / "db").applied_index()
    Adopting.schema = (tmp_path / "db-schema.sql").read_text()
    assert Adopting(tmp_path / "db").apply(b"") == [(1, 2, "b")]
    assert Adopting().apply(b"") == []


def test_a_read_and_a_migration_can_reflect_all_tables_but_not_change_that_of_raftify():
    class Users(SqlAlchemyStateMachine):
        schema = "CREATE TABLE users (name TEXT); INSERT INTO users VALUES ('ann')"
        machine_version = 2
        table = "users"

        def apply(self, _entry):
            pass

        def migrate(self):
            with self.engine.begin() as db:
                (metadata := sa.MetaData()).reflect(db)
                db.execute(metadata.tables[self.table].delete())

    machine = Users()
    (metadata := sa.MetaData()).reflect(machine.engine)
    assert metadata.tables["users"].columns.keys() == ["name"]
    assert machine.db.execute("SELECT * FROM users").fetchall() == []
    Users.table = "_raftify"
    with pytest.raises(RejectEntry, match="_raftify"):
        Users().applied_index()
