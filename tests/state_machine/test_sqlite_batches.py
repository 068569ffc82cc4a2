"""The division of the log into batches changes no result and no state of an SQLite machine."""

from __future__ import annotations

import asyncio
import sqlite3
from contextlib import suppress
from random import Random
from typing import Any

import pytest

from raftify import ApplyFailed, ConfigError, RejectEntry, SqliteStateMachine
from raftify.testing.simulation import SimulatedCluster
from tests.state_machine.test_sqlite import LAST, Sql, Step, swallow
from tests.support.simulation import simulated


class Immediate(Sql):
    log_id = "as on a node"
    schema = """
        CREATE TABLE t (id INTEGER PRIMARY KEY, v UNIQUE);
        CREATE TABLE child (parent REFERENCES t);
        CREATE TABLE counted (id INTEGER PRIMARY KEY AUTOINCREMENT);
        CREATE VIRTUAL TABLE words USING fts5(text)"""


def roll_back_in_a_loop(db: sqlite3.Connection) -> None:
    for _ in db.execute("SELECT * FROM sqlite_schema"):
        db.executescript("SAVEPOINT row; DELETE FROM child; ROLLBACK TO row; RELEASE row")


def usual_step(random: Random) -> Step:
    n = random.randrange(12)
    return random.choice([
        f"INSERT INTO t VALUES ({n}, {n})", f"INSERT OR FAIL INTO t (v) VALUES (-{n}), ({n})",
        f"INSERT INTO child (parent) VALUES ({n})", f"DELETE FROM t WHERE id = {n}",
        "DELETE FROM child", "SELECT last_insert_rowid(), changes()", "SELECT random()",
        "SAVEPOINT a", "RELEASE a", swallow("ROLLBACK TO a"), swallow("RELEASE a"),
        swallow(f"INSERT INTO t VALUES ({n}, {n})"), "SELECT * FROM t", "SELECT mistake",
        "INSERT INTO counted DEFAULT VALUES", f"INSERT INTO words VALUES ('w{n} x')",
        f"SELECT rowid FROM words('w{n}') ORDER BY rowid", "SELECT applied FROM _raftify",
        f"INSERT INTO child (parent) VALUES ({n}) RETURNING rowid", lambda db: db.in_transaction,
        roll_back_in_a_loop,
    ])  # fmt: skip


def rare_step(random: Random) -> Step:
    n = random.randrange(12)
    return random.choice([
        "PRAGMA defer_foreign_keys = 1", f"INSERT OR ROLLBACK INTO t VALUES ({n}, {n})",
        swallow(f"INSERT OR ROLLBACK INTO t VALUES ({n}, {n})"), "PRAGMA defer_foreign_keys",
        "ALTER TABLE child ADD late REFERENCES t DEFERRABLE INITIALLY DEFERRED",
        f"INSERT INTO child (late) VALUES ({n})", f"UPDATE sqlite_sequence SET seq = {LAST}",
        f"CREATE TRIGGER no{n} BEFORE DELETE ON t BEGIN SELECT RAISE(ROLLBACK, 'no'); END",
        "CREATE TABLE once (a UNIQUE ON CONFLICT ROLLBACK)", f"INSERT INTO once VALUES ({n % 2})",
        "DROP TABLE IF EXISTS extra", "CREATE TABLE extra AS SELECT * FROM t",
    ])  # fmt: skip


def outcome(machine: Sql, steps: list[Step]) -> Any:
    try:
        return machine.run(*steps)
    except (RejectEntry, sqlite3.OperationalError) as error:
        return type(error), str(error)
    except ConfigError:  # its text has the path
        return ConfigError


def in_batch(machine: Sql, entries: list[list[Step]]) -> list[Any]:
    with machine.batch():
        return [outcome(machine, steps) for steps in entries]


def state_of(machine: Sql) -> object:
    return machine.dump(), machine.db.execute("SELECT * FROM words_data").fetchall()


@pytest.mark.slow
@pytest.mark.parametrize(
    "seed", [*range(30), *(pytest.param(each, marks=pytest.mark.slow) for each in range(30, 150))]
)
def test_batches_have_the_effect_of_single_transactions(seed: int) -> None:
    random, single, batched = Random(seed), Immediate(), Immediate()

    def step() -> Step:
        return rare_step(random) if random.random() < 0.05 else usual_step(random)

    for _ in range(10):
        count = random.randint(1, 12)
        entries = [[step() for _ in range(random.randint(1, 4))] for _ in range(count)]
        index, before = batched.entry_index, batched.snapshot()
        if random.random() < 0.3:  # a new process has seen no statement
            batched = Immediate()
            batched.entry_index = index
            batched.restore(before)
        try:
            results = in_batch(batched, entries)
        except sqlite3.OperationalError:  # the node restores, and applies each entry alone
            batched.entry_index = index
            batched.restore(before)
            results = [in_batch(batched, [steps])[0] for steps in entries]
        assert results == [outcome(single, steps) for steps in entries]
        assert state_of(batched) == state_of(single)
        assert batched.applied_index() == single.entry_index


def test_usual_entries_share_a_commit() -> None:
    machine = Immediate()
    with machine.batch():
        machine.run("INSERT INTO t VALUES (1, 1)")
        machine.run("SAVEPOINT a", "DELETE FROM t", "ROLLBACK TO a", "RELEASE a")
        with pytest.raises(RejectEntry):
            machine.run("INSERT INTO t VALUES (2, 2)", "INSERT INTO t VALUES (1, 1)")
        assert machine.db.execute("SELECT * FROM t").fetchall() == []
    assert machine.db.execute("SELECT * FROM t").fetchall() == [(1, 1)]


def test_a_block_that_raises_commits_nothing() -> None:
    """For example, a check has failed after `apply` has returned."""
    machine = Immediate()
    with suppress(KeyError), machine.batch():
        machine.run("INSERT INTO t VALUES (1, 1)")
        raise KeyError
    assert machine.applied_index() == 0
    assert machine.run("SELECT * FROM t") == []


def test_a_test_without_a_node_never_loses_a_batch() -> None:
    machine, insert = Immediate(), "INSERT OR ROLLBACK INTO t VALUES (1, 1)"
    machine.log_id = ""
    results = in_batch(machine, [["INSERT INTO t VALUES (1, 1)"], [insert], ["SELECT v FROM t"]])
    assert results[2] == [(1,)]


class Statements(SqliteStateMachine):
    schema = Immediate.schema

    def apply(self, sql: bytes) -> bytes:
        self.db.execute(sql.decode())
        return b""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("statement", "error"),
    [
        (b"INSERT OR ROLLBACK INTO t VALUES (1, 1)", RejectEntry),
        (b"INSERT INTO counted DEFAULT VALUES", ApplyFailed),
    ],
)
@simulated(machine=Statements)
async def test_a_statement_that_rolls_its_batch_back_costs_only_its_call(
    cluster: SimulatedCluster[Any], statement: bytes, error: type[Exception]
) -> None:
    raft = (await cluster.leader()).raft
    await raft.propose(b"INSERT INTO counted VALUES (1)")
    await raft.propose(b"UPDATE counted SET id = %d" % LAST)
    inserts = [b"INSERT INTO t VALUES (%d, %d)" % (n, n) for n in range(1, 7)]
    calls = map(raft.propose, [*inserts[:3], statement, *inserts[3:]])
    results = await asyncio.gather(*calls, return_exceptions=True)
    assert isinstance(results.pop(3), error)
    assert results == [b""] * 6
    for node in cluster.nodes.values():
        count = await node.raft.read(lambda m: m.db.execute("SELECT count(*) FROM t").fetchone())
        assert count == (6,)
