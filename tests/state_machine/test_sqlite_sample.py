"""The samples of an SQLite database have a bounded cost, and reach each row."""

from __future__ import annotations

import json
import sqlite3
from collections import Counter
from typing import Any, ClassVar

import pytest

from raftify import SqliteStateMachine
from raftify.state_machine.sqlite import digest as sqlite_sample

COUNT = 300
ROWS = "WITH RECURSIVE c(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM c WHERE i < {})"
#: The definition of the table `t`, and the value of its column `k` in the row `i`.
TABLES = {
    "plain": ("TABLE t (n, k INTEGER PRIMARY KEY, v)", "i"),
    "gap": ("TABLE t (n, k INTEGER PRIMARY KEY, v)", "iif(i % 2, i << 40, -i)"),
    "no rowid": ("TABLE t (n, k PRIMARY KEY, v) WITHOUT ROWID", "i"),
    "collation": (
        "TABLE t (n, k TEXT, v, PRIMARY KEY (k COLLATE NOCASE)) WITHOUT ROWID",
        "char(65 + i % 2 * 33) || i",
    ),
    "own collation": ("TABLE t (n, k COLLATE reverse PRIMARY KEY, v) WITHOUT ROWID", "'k' || i"),
    "bad text": ("TABLE t (n, k PRIMARY KEY, v) WITHOUT ROWID", "CAST(x'ff00' || i AS TEXT)"),
    "all types": (
        "TABLE t (n, k PRIMARY KEY, v) WITHOUT ROWID",
        "CASE i % 3 WHEN 0 THEN i / 7.0 WHEN 1 THEN CAST(i AS BLOB) ELSE '' || i END",
    ),
    "descending": ("TABLE t (n, k, v, PRIMARY KEY (k DESC, n DESC)) WITHOUT ROWID", "i % 2"),
    "two directions": ("TABLE t (n, k, v, PRIMARY KEY (k, n DESC)) WITHOUT ROWID", "i % 2"),
    "other directions": (
        "TABLE t (n, k TEXT, v, PRIMARY KEY (k COLLATE NOCASE DESC, n)) WITHOUT ROWID",
        "substr('aAbB', i % 4 + 1, 1)",
    ),
    "fts4": ("VIRTUAL TABLE t USING fts4(n, k, v)", "i"),
    "fts5": ("VIRTUAL TABLE t USING fts5(n, k, v)", "i"),
    "contentless": ("VIRTUAL TABLE t USING fts5(n, k, v, content='')", "i"),
    "rtree": ("VIRTUAL TABLE t USING rtree(n, k, high, +v)", "-i"),
    "huge keys": ("TABLE t (n, k PRIMARY KEY, v) WITHOUT ROWID", "printf('%.9000c', 'x') || i"),
}


class Store(SqliteStateMachine):
    #: The number of instructions that SQLite has run for each object, in hundreds.
    STEPS: ClassVar[Counter[int]] = Counter()

    def configure(self, db: sqlite3.Connection) -> None:
        db.row_factory = sqlite3.Row
        db.create_collation("reverse", lambda a, b: (a < b) - (a > b))
        db.set_progress_handler(lambda: self.STEPS.update([id(self)]), 100)

    def apply(self, script: Any) -> Any:
        self.db.executescript(script)


def store(script: str) -> Store:
    machine = Store()
    machine.apply(script)
    return machine


def filled(name: str, *, wrong: int = 0, count: int = COUNT) -> Store:
    table, key = TABLES[name]
    values = f"SELECT i, {key}, iif(i = {wrong}, 'two words', 'one') FROM c"
    return store(f"CREATE {table}; {ROWS.format(count)} INSERT INTO t (n, k, v) {values}")


def agree(leader: Store, follower: Store) -> bool:
    sample = leader.choose_sample()
    assert 0 < len(sample) <= 64 << 10
    return leader.digest_of_sample(sample) == follower.digest_of_sample(sample)


@pytest.fixture
def small_samples(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a comparison read about a hundred short rows."""
    monkeypatch.setattr(sqlite_sample, "_BYTES", 100_000)


@pytest.mark.slow
@pytest.mark.usefixtures("small_samples")
@pytest.mark.parametrize("name", TABLES)
def test_a_round_reads_each_row(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    rows: set[str] = set()
    hash_row = sqlite_sample._hash_row
    monkeypatch.setattr(
        sqlite_sample, "_hash_row", lambda row, to: rows.add(repr(row)) or hash_row(row, to)
    )
    leader, equal, other = filled(name), filled(name), filled(name, wrong=77)
    samples = []
    while not samples or any(json.loads(leader.choose_sample()).values()):
        samples.append(leader.choose_sample())
        assert agree(leader, equal)
        assert len(samples) < 200
    assert len(samples) > 1
    assert len(rows) == COUNT * len(json.loads(samples[0]))
    assert any(equal.digest_of_sample(each) != other.digest_of_sample(each) for each in samples)


@pytest.mark.slow
@pytest.mark.usefixtures("small_samples")
@pytest.mark.parametrize("name", [name for name in TABLES if name != "huge keys"])
def test_the_cost_does_not_depend_on_the_size_of_the_table(name: str) -> None:
    def steps(count: int) -> int:
        machine = filled(name, count=count)
        machine.STEPS.clear()
        for _ in range(3):
            machine.digest_of_sample(machine.choose_sample())
        return machine.STEPS[id(machine)]

    assert steps(5_000) < 1.5 * steps(500)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["plain", "fts5", "contentless", "rtree"])
def test_the_layout_of_the_file_and_of_indexes_does_not_count(name: str) -> None:
    table, key = TABLES[name]
    other = store(f"CREATE {table}")
    for i in reversed(range(1, 101)):
        columns = "rowid, n, k, v" if "fts5" in table else "n, k, v"
        values = f"{'i, ' * ('fts5' in table)}i, {key}, 'one' FROM (SELECT {i} AS i)"
        other.apply(f"INSERT INTO t ({columns}) SELECT {values}")
    assert agree(filled(name, count=100), other)


@pytest.mark.slow
def test_a_small_database_is_compared_completely_each_time() -> None:
    script = "".join(f'CREATE TABLE "t""{number}" (v);' for number in range(60))
    script += f'{ROWS.format(2_000)} INSERT INTO "t""0" SELECT i FROM c'
    leader, follower = store(script), store(script)
    follower.apply('UPDATE "t""0" SET v = CAST(v AS TEXT) WHERE v = 3')
    assert not any(agree(leader, follower) for _ in range(3))


@pytest.mark.slow
def test_many_tables_take_turns() -> None:
    script = "".join(f"CREATE TABLE t{number} (v);" for number in range(250))
    leader, follower = store(script), store(script)
    for name in "t0", "t170", "t99":
        follower.apply(f"INSERT INTO {name} VALUES (1)")
        assert not all(agree(leader, follower) for _ in range(3))
        follower.apply(f"DELETE FROM {name}")


@pytest.mark.slow
@pytest.mark.usefixtures("small_samples")
def test_the_next_leader_continues_a_round_that_new_rows_do_not_prolong() -> None:
    members = [filled("plain"), filled("plain", wrong=1)]
    results = []
    for _ in range(6):
        results.append(agree(*members))
        members.reverse()
        for each in members:
            each.apply(f"{ROWS.format(500)} INSERT INTO t (n) SELECT i FROM c")
    assert not all(results)


@pytest.mark.usefixtures("small_samples")
def test_a_table_can_be_replaced_during_a_round() -> None:
    leader, follower = filled("plain"), filled("plain")
    assert agree(leader, follower)
    sample = leader.choose_sample()
    for script in "DROP TABLE t", f"CREATE {TABLES['descending'][0]}":
        leader.apply(script)
        follower.apply(script)
        assert leader.digest_of_sample(sample) == follower.digest_of_sample(sample)
