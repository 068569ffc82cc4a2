"""`raftify-cli export`."""

from __future__ import annotations

import asyncio
import sqlite3
import sys
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest

from raftify import ApplyFailed, Raft, RejectEntry, SqliteStateMachine
from raftify.cli.main import main
from tests.support.cli_process import CliProcess
from tests.support.ports import free_address

pytestmark = pytest.mark.real


class Notes(SqliteStateMachine):
    schema = "CREATE TABLE notes (text UNIQUE, token DEFAULT (random()))"

    def apply(self, data: bytes) -> bytes:
        self.db.execute("INSERT INTO notes (text) VALUES (?)", (data,))
        if data == b"bug":
            raise KeyError
        return b""


async def write_a_note(raft: Any, _term: int) -> None:
    await raft.propose(b"task")


class Second(Notes):
    machine_version = 2

    def migrate(self) -> None:
        self.db.execute("ALTER TABLE notes ADD COLUMN more")


class Later(Second):
    """It has a task, and the path of its production file."""

    leader_tasks = (write_a_note,)

    def __init__(self) -> None:
        super().__init__("production.sqlite")
        self.leader_tasks = (*self.leader_tasks, write_a_note)


class Broken(Notes):
    def apply(self, data: bytes) -> bytes:
        raise KeyError


class TooNew(Notes):
    machine_version = min_machine_version = 3


class Other(Notes):
    schema = "CREATE TABLE other (n)"


ROWS = "SELECT rowid, * FROM notes"


@pytest.fixture(scope="module")
def backup(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, list[Any]]:
    """A backup with rows in its snapshot and in its log, and these rows."""
    folder, me = tmp_path_factory.mktemp("backup"), free_address()

    async def create() -> list[Any]:
        async with Raft.open(Notes(), address=me, cluster=me, data_dir=folder / "data") as raft:
            await raft.propose(b"early", timeout=30)
            await raft.admin.make_snapshot()
            for text in (b"early", b"bug", b"late", b"last"):
                with suppress(RejectEntry, ApplyFailed):
                    await raft.propose(text)
            async with CliProcess() as cli:
                await cli.run_json("backup", me, folder / "backup")
            return await raft.read(lambda notes: notes.db.execute(ROWS).fetchall())

    return folder / "backup", asyncio.run(create())


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("RAFTIFY_SECRET_FILE", "secret-of-production")


def export(kind: str, file: Path) -> int:
    return main(["export", kind if ":" in kind else f"{__name__}:{kind}", str(file), "plain"])


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["Notes", "Later"])
def test_the_file_has_exactly_the_writes_of_the_backup(
    backup: tuple[Path, list[Any]], kind: str, capsys: pytest.CaptureFixture[str]
) -> None:
    file, rows = backup
    assert export(kind, file) == 0
    output = capsys.readouterr()
    assert ("version 1 " in output.out, output.err) == (True, "")
    assert [text for _, text, _ in rows] == [b"early", b"late", b"last"]
    assert [*Path().iterdir()] == [Path("plain")]
    assert sys.platform == "win32" or Path("plain").stat().st_mode & 0o777 == 0o600
    with closing(sqlite3.connect("plain")) as db:
        assert db.execute(ROWS).fetchall() == rows
        assert db.execute("SELECT DISTINCT tbl_name FROM sqlite_schema").fetchall() == [("notes",)]
        assert db.execute("PRAGMA journal_mode").fetchall() == [("delete",)]


@pytest.mark.slow
async def test_a_migration_in_the_backup_runs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("RAFTIFY_SECRET_FILE")
    me = free_address()
    for machine in (Notes(), Second()):
        with closing(machine):
            async with Raft.open(machine, address=me, cluster=me, data_dir="data") as raft:
                await raft.propose(b"%d" % machine.machine_version, timeout=30)
                assert await asyncio.to_thread(main, ["backup", me, "backup"]) == 0
    assert await asyncio.to_thread(export, "Later", tmp_path / "backup") == 0
    with closing(sqlite3.connect("plain")) as db:
        assert db.execute("SELECT text, more FROM notes").fetchall() == [(b"1", None), (b"2", None)]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["plain", "plain-wal"])
def test_no_file_is_replaced(backup: tuple[Path, list[Any]], name: str) -> None:
    Path(name).write_text("mine")
    assert export("Notes", backup[0]) == 2
    assert [path.read_text() for path in Path().iterdir()] == ["mine"]


@pytest.mark.parametrize(
    ("kind", "code"),
    [("Broken", 1), ("TooNew", 1), ("Other", 1), ("tests.support.machines:Tally", 2)],
)
@pytest.mark.slow
def test_a_wrong_class_leaves_no_file(backup: tuple[Path, list[Any]], kind: str, code: int) -> None:
    assert export(kind, backup[0]) == code
    assert not [*Path().iterdir()]


def test_a_damaged_backup_leaves_no_file(backup: tuple[Path, list[Any]]) -> None:
    (damaged := Path("damaged")).write_bytes(backup[0].read_bytes()[:-1])
    assert export("Notes", damaged) == 2
    assert [*Path().iterdir()] == [damaged]
