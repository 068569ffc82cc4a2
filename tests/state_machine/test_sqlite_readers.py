"""Reads run beside the entries, keep the WAL small, and end with their node or process."""

from __future__ import annotations

import asyncio
import sqlite3
import subprocess
import sys
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import Any

import pytest

from raftify import ApplyFailed, Raft, SqliteStateMachine
from raftify.concurrency.threads import READERS
from raftify.errors import DeadlineExceeded, NodeStopped, Overloaded, QueryFailed
from raftify.state_machine.sqlite import transactions as sqlite_wal
from raftify.testing.simulation import SimulatedCluster
from tests.state_machine.test_sqlite import RebuiltShop, Sql, fill, upgraded
from tests.support.ports import free_address
from tests.support.simulation import simulated, until

#: `begun()` tells the test that the statement runs.
ENDLESS = """WITH RECURSIVE n(i) AS (SELECT begun() FROM t UNION ALL SELECT i FROM n)
SELECT count(*) FROM n"""
COUNT = "SELECT count(*) FROM t"


class Reports(SqliteStateMachine):
    schema = "CREATE TABLE t (v); INSERT INTO t VALUES (0)"
    mistakes = 0

    def __init__(self, path: Path | None = None) -> None:
        super().__init__(path)
        self.begun, self.ended = threading.Semaphore(0), threading.Semaphore(0)

    def configure(self, db: sqlite3.Connection) -> None:
        db.create_function("begun", 0, self.begun.release)

    def apply(self, data: bytes) -> bytes:
        self.db.execute("INSERT INTO t VALUES (?)", (data,))
        if data == b"mistake":
            self.mistakes += 1
        return b""

    def query(self, sql: bytes) -> bytes:
        try:
            return str(self.db.execute(sql.decode()).fetchone()[0]).encode()
        finally:
            self.ended.release()


@asynccontextmanager
async def running(folder: Path) -> AsyncIterator[tuple[Raft[Reports], Reports]]:
    me = free_address()
    with closing(Reports(folder / "state.sqlite")) as machine:
        async with Raft.open(machine, address=me, cluster=me, data_dir=folder) as raft:
            await raft.ready(timeout=20)
            yield raft, machine


async def happens(event: threading.Semaphore) -> None:
    assert await asyncio.to_thread(event.acquire, timeout=20)


@pytest.mark.slow
async def test_a_slow_query_delays_no_write_and_no_other_query(tmp_path: Path) -> None:
    async with running(tmp_path) as (raft, machine):
        slow = asyncio.create_task(raft.query(ENDLESS.encode(), timeout=60))
        assert await raft.query(COUNT.encode(), timeout=60) == b"1"  # in the same batch
        await happens(machine.begun)
        await raft.propose(b"x")
        assert await raft.query(COUNT.encode()) == b"2"
        assert not slow.done()
    with pytest.raises(NodeStopped):
        await slow
    for _ in range(3):
        await happens(machine.ended)


@pytest.mark.slow
async def test_the_readers_are_limited_and_a_deadline_frees_one(tmp_path: Path) -> None:
    async with running(tmp_path) as (raft, machine):
        slow = []
        for _ in range(READERS):
            slow.append(asyncio.create_task(raft.query(ENDLESS.encode(), timeout=60)))
            await happens(machine.begun)
        with pytest.raises(DeadlineExceeded):
            await raft.query(COUNT.encode(), timeout=0.1)
        slow.pop().cancel()
        await happens(machine.ended)
        with pytest.raises(DeadlineExceeded):
            await raft.query(ENDLESS.encode(), timeout=0.3)
        assert await raft.query(COUNT.encode()) == b"1"
        with pytest.raises(QueryFailed):
            await raft.query(b"SELECT mistake")
        for task in slow:
            assert task.cancel()


@pytest.mark.slow
async def test_a_stop_interrupts_the_function_of_a_read(tmp_path: Path) -> None:
    async with running(tmp_path) as (raft, machine):
        slow = asyncio.create_task(raft.read(lambda m: m.query(ENDLESS.encode()), timeout=60))
        await happens(machine.begun)
    with pytest.raises(NodeStopped):
        await slow


@pytest.mark.slow
@simulated(machine=Reports)
async def test_queries_see_each_acknowledged_entry_and_no_failed_one(
    cluster: SimulatedCluster[Any],
) -> None:
    leader, acknowledged = (await cluster.leader()).raft, 0

    async def read(raft: Raft[Any], *, stale: bool) -> None:
        while acknowledged < 12:
            before = acknowledged
            count = int(await raft.query(COUNT.encode(), stale=stale))
            assert stale or count > before
            failed = f"{COUNT} WHERE v = CAST('mistake' AS BLOB)"
            assert await raft.query(failed.encode(), stale=stale) == b"0"

    with pytest.raises(ApplyFailed):
        await leader.propose(b"mistake")
    (await cluster.leader()).machine.mistakes = 0  # with that change, it refuses further entries
    assert await leader.query(COUNT.encode()) == b"1"
    async with asyncio.TaskGroup() as group:
        for node in cluster.nodes.values():
            group.create_task(read(node.raft, stale=False))
        group.create_task(read(leader, stale=True))
        for _ in range(12):
            await leader.propose(b"x")
            acknowledged += 1
    assert await leader.query(b"SELECT date('now')") == await leader.read(
        lambda machine: machine.now.date().isoformat().encode()
    )


def test_a_view_keeps_its_state_and_its_version() -> None:
    machine, switch = upgraded()
    machine.cluster_version = 1

    def look() -> object:
        rows = machine.db.execute("SELECT * FROM parents").fetchall()
        return machine.cluster_version, machine.entry_index, rows

    with closing(machine.open_view()) as view:
        switch()
        assert view.run(look) == (1, 5, [(1,)])
        machine.restore(RebuiltShop().snapshot())
        assert view.run(look) == (1, 5, [(1,)])
        assert look() == (3, 6, [(1, "", None)])
        view.interrupt()  # between two statements
        with pytest.raises(sqlite3.OperationalError, match="interrupted"):
            view.run(look)
    with closing(machine.open_view()) as later:
        view.interrupt()
        assert later.run(look) == look()


def test_the_attribute_of_a_query_fails_no_entry() -> None:
    machine = Reports()
    with closing(machine.open_view()):
        assert machine.note_attributes() is None
    note = machine.note_attributes()
    machine.mistakes += 1
    assert note is not None
    assert note.find_change() == "mistakes"


def test_a_class_with_local_attributes_keeps_its_calls_apart() -> None:
    class Indexed(Reports):
        def after_restore(self) -> None: ...

    assert Reports().has_views
    assert not Indexed().has_views


# -- the WAL --------------------------------------------------------------------------------


@pytest.fixture
def wal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The WAL of the database `db`, with small limits."""
    monkeypatch.setattr(sqlite_wal, "USUAL_BYTES", 100_000)
    monkeypatch.setattr(sqlite_wal, "_LIMIT_BYTES", 500_000)
    monkeypatch.setattr(sqlite_wal, "_TIMER_SECONDS", 0.01)
    return tmp_path / "db-wal"


@pytest.mark.slow
@pytest.mark.parametrize("in_view", [False, True])
def test_a_read_ends_at_the_limit_of_the_wal(wal: Path, in_view: bool) -> None:
    machine, errors = Reports(wal.with_name("db")), list[type]()

    def read() -> None:
        try:
            if in_view:
                with closing(machine.open_view()) as view:
                    view.run(lambda: machine.query(ENDLESS.encode()))
            else:
                machine.query(ENDLESS.encode())
        except (Overloaded, sqlite3.OperationalError) as error:
            errors.append(type(error))

    thread = threading.Thread(target=read, daemon=True)
    thread.start()
    assert machine.begun.acquire(timeout=20)
    with closing(machine):
        for machine.entry_index in range(1, 40):
            machine.apply(bytes(20_000))
            assert wal.stat().st_size < 800_000
        thread.join(20)
        assert errors == [Overloaded if in_view else sqlite3.OperationalError]


async def test_the_wal_shrinks_after_a_read_without_a_further_entry(wal: Path) -> None:
    with closing(Sql(wal.with_name("db"))) as machine:
        rows = machine.db.execute("SELECT * FROM t")
        fill(machine, 500)
        assert machine._file._wal._size() > 100_000
        assert rows.fetchall() == [(1, "one")]
        await until(lambda: wal.stat().st_size == 0, 20)


@pytest.mark.slow
@pytest.mark.parametrize("end", ["machine.close(); thread.join()", "pass"])
def test_the_end_of_the_database_or_the_process_interrupts_a_read(end: str) -> None:
    program = f"""
import threading, raftify
begun = threading.Event()
class Machine(raftify.SqliteStateMachine):
    schema = {Reports.schema!r}
    def apply(self, data): ...
    def configure(self, db): db.create_function("begun", 0, begun.set)
machine = Machine()
thread = threading.Thread(target=lambda: machine.db.execute({ENDLESS!r}), daemon=True)
thread.start()
begun.wait()
{end}"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=30, capture_output=True)


@pytest.mark.parametrize("is_interrupted", [False, True])
def test_a_view_does_not_inherit_the_state_of_an_unknown_cursor(is_interrupted: bool) -> None:
    with closing(Sql()) as machine:
        fill(machine, 2)
        view = machine.open_view()
        unfinished = view.run(lambda: sqlite3.Cursor(machine.db).execute("SELECT * FROM t"))
        if is_interrupted:
            view.interrupt()
        view.close()
        fill(machine, 1)
        with closing(machine.open_view()) as view:
            assert view.run(lambda: machine.db.execute(COUNT).fetchone()) == (4,)
        unfinished.close()


def test_a_thread_does_not_keep_the_state_of_an_unknown_cursor() -> None:
    with closing(Sql()) as machine:
        fill(machine, 2)
        unfinished = sqlite3.Cursor(machine.db).execute("SELECT * FROM t")
        fill(machine, 1)
        assert machine.db.execute(COUNT).fetchone() == (4,)
        assert len(unfinished.fetchall()) == 3
