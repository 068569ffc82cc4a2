"""`verify`, `restore` and the commands that read backups and directories of a `State` class."""

from __future__ import annotations

import gzip
from pathlib import Path

import pytest

from addons.objects.tests.support.states import Bank
from raftify.cli.main import main
from raftify_objects import Node
from raftify_objects.store.replica import Replica
from tests.cli.log_directories import sample
from tests.cli.test_backup import (
    Capture,
    file,  # noqa: F401 - a fixture
    restore,
)
from tests.support.cli_process import CliProcess
from tests.support.ports import free_address
from tests.support.storage.lmdb_layout import flip_at

# ruff: noqa: F811 - the tests use the imported fixture


@pytest.mark.parametrize("command", ["jobs list", "describe tables", "describe records --table=t"])
def test_a_relative_path_is_not_taken_as_a_host(
    tmp_path: Path, capsys: Capture, monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("data").mkdir()
    assert main([*command.split(), "data", "--timeout=0.1"]) == 2
    assert "is not a log directory" in capsys.readouterr().err


@pytest.mark.parametrize("damaged", ["records/*.mdb", "records/CLEAN", "snapshots/*", "log.mdb"])
def test_verify_checks_a_data_directory(file: Path, damaged: str, capsys: Capture) -> None:
    directory = file.parent / "data"
    assert restore(file, directory) == 0
    replica = Replica(directory)
    replica.reset()
    assert main(["verify", str(directory)]) == 0
    assert "only after a clean stop" in capsys.readouterr().out
    replica.close(b"checkpoint")
    assert main(["verify", str(directory)]) == 0
    assert capsys.readouterr().out == f"{directory} is valid\n"
    [path] = directory.glob(damaged)
    flip_at(path, min(16, path.stat().st_size - 1))
    assert main(["verify", str(directory)]) == 1
    assert path.name in capsys.readouterr().err


def test_a_compressed_backup_is_not_reported_as_damaged(file: Path, capsys: Capture) -> None:
    file.write_bytes(gzip.compress(sample()))
    assert main(["jobs", "list", str(file)]) == 2
    assert "compressed with gzip: unpack it first" in capsys.readouterr().err


def test_restore_of_a_state_machine_does_not_mention_jobs(file: Path, capsys: Capture) -> None:
    assert restore(file, file.parent / "data") == 0
    assert "jobs" not in capsys.readouterr().out


@pytest.mark.slow
@pytest.mark.real
@pytest.mark.parametrize("has_snapshot", [False, True])
async def test_restore_of_a_class_says_that_the_jobs_are_paused(
    tmp_path: Path, cli: CliProcess, has_snapshot: bool
) -> None:
    address, saved = free_address(), tmp_path / "saved"
    async with Node(Bank, address=address, cluster=address, data_dir=tmp_path / "old") as node:
        await node.call(Bank.deposit, "ann", 5)
        if has_snapshot:
            await node.raft.admin.make_snapshot()
        await cli.run_json("backup", address, saved)
    options = f"--data-dir={tmp_path / 'new'}", f"--address={address}", "--after-term=9"
    code, out, _ = await cli.run("restore", saved, *options)
    assert (code, "paused until `raftify-cli jobs resume`" in out) == (0, True)
