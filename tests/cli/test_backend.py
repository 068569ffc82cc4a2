"""The commands that open a data directory, with a log in a `KeyValueStore`."""

from __future__ import annotations

import json
from contextlib import closing
from pathlib import Path

import pytest

from examples.kvstore.log_store import SqliteStore
from raftify.cli.main import EXIT_OK, EXIT_USAGE, main
from raftify.errors import StorageLocked
from raftify.storage import LogReader
from raftify.storage.records.directory import set_aside_log
from tests.cli.log_directories import (
    SQLITE,
    create_in_sqlite,
    create_sample_log,
    create_survivor,
    open_storage,
)
from tests.support.cli_process import CliProcess
from tests.support.ports import free_address

Capture = pytest.CaptureFixture[str]
COMMANDS = ["describe logs", "describe metadata", "verify", "recover --last-entry"]


@pytest.fixture
def sqlite(tmp_path: Path) -> Path:
    create_sample_log(tmp_path / "sqlite", create_in_sqlite)
    return tmp_path / "sqlite"


@pytest.fixture
def lmdb(tmp_path: Path) -> Path:
    create_sample_log(tmp_path / "lmdb")
    return tmp_path / "lmdb"


@pytest.mark.slow
@pytest.mark.parametrize("command", COMMANDS)
def test_the_output_is_that_for_lmdb(
    sqlite: Path, lmdb: Path, command: str, capsys: Capture
) -> None:
    def run(*arguments: str) -> list[dict[str, object]]:
        assert main([*command.split(), *arguments, "--json"]) == EXIT_OK
        lines = capsys.readouterr().out.splitlines()
        return [json.loads(line) | {"path": "", "files": {}} for line in lines]

    assert run(str(sqlite), SQLITE) == run(str(lmdb)) != []


@pytest.mark.parametrize("command", [*COMMANDS, "recover --yes --force"])
def test_a_wrong_backend_is_refused(
    sqlite: Path, lmdb: Path, command: str, capsys: Capture
) -> None:
    for arguments in ([str(sqlite)], [str(lmdb), SQLITE]):
        assert main([*command.split(), *arguments]) == EXIT_USAGE
        assert "--backend" in capsys.readouterr().err


def test_a_wrong_backend_does_not_replace_the_log_by_an_older_one(tmp_path: Path) -> None:
    create_survivor(tmp_path, create_in_sqlite)
    set_aside_log(tmp_path)
    create_survivor(tmp_path, create_in_sqlite)
    assert main(["recover", str(tmp_path), "--yes", "--force", "--json"]) == EXIT_USAGE
    assert (tmp_path / "old-1" / "log.store").exists()


def test_a_reader_and_a_node_exclude_each_other(sqlite: Path) -> None:
    with closing(open_storage(sqlite, create_in_sqlite)), pytest.raises(StorageLocked):
        LogReader.open(sqlite, SqliteStore)
    with LogReader.open(sqlite, SqliteStore), pytest.raises(StorageLocked):
        open_storage(sqlite, create_in_sqlite)


@pytest.mark.slow
@pytest.mark.real
async def test_serve_refuses_a_wrong_backend(sqlite: Path, lmdb: Path) -> None:
    own = free_address()
    serve = ["serve", "tests.support.machines:Tally", f"--address={own}", f"--cluster={own}"]
    for arguments in ([f"--data-dir={sqlite}"], [f"--data-dir={lmdb}", SQLITE]):
        async with CliProcess() as cli:
            code, _, err = await cli.run(*serve, *arguments)
        assert code == EXIT_USAGE
        assert "--backend" in err
