"""The archive of compacted log entries."""

from __future__ import annotations

import logging
from pathlib import Path
from typing import Any

import pytest

from raftify import Config, Raft
from raftify.cli.main import EXIT_OK, EXIT_USAGE, main
from raftify.errors import StorageFull
from raftify.storage.log_archive import ArchiveReader, LogArchive
from tests.support.local_cluster import LocalCluster
from tests.support.machines import Tally
from tests.support.ports import free_address

pytestmark = [pytest.mark.real, pytest.mark.usefixtures("no_listening")]

SETTINGS: dict[str, Any] = {"snapshot_keep_entries": 0}


@pytest.fixture(autouse=True)
def small_transactions(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Config, "_compaction_batch_entries", 7)


@pytest.mark.slow
async def test_compacted_entries_are_archived(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    archive = tmp_path / "archive"
    async with LocalCluster(tmp_path, **SETTINGS, compacted_log_dir=archive) as cluster:
        node = await cluster.bootstrap()
        for number in range(30):
            await node.raft.propose(b"entry %d" % number)
        await node.raft.admin.make_snapshot()
        compacted = node.raft.metrics().compacted_index
        assert compacted >= 31
        found = [*ArchiveReader(archive).entries(0, 1000)]
        assert [entry.index for entry in found] == list(range(2, compacted + 1))
        data = [entry.data for entry in found if entry.data]
        assert data == [b"entry %d" % number for number in range(30)]
    capsys.readouterr()
    assert main(["describe", "logs", "--archive", str(archive), "--tail", "3"]) == EXIT_OK
    lines = capsys.readouterr().out.splitlines()
    assert [line.split()[-1] for line in lines[1:4]] == ["27", "28", "29"]
    assert (
        lines[-1] == f"3 shown; entries in the archive: 2 to {compacted} ({compacted - 1} entries)"
    )


async def test_the_working_directory_may_change(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The log, the snapshots and the archive stay in the folders of relative paths."""
    (tmp_path / "elsewhere").mkdir()
    monkeypatch.chdir(tmp_path)
    async with LocalCluster(Path("data"), **SETTINGS, compacted_log_dir="archive") as cluster:
        node = await cluster.bootstrap()
        monkeypatch.chdir("elsewhere")
        for data in (b"first", b"second"):
            await node.raft.propose(data)
            await node.raft.admin.make_snapshot()
    found = [entry.data for entry in ArchiveReader(tmp_path / "archive").entries(0, 99)]
    assert found[-2:] == [b"first", b"second"]
    assert not list((tmp_path / "elsewhere").iterdir())


@pytest.mark.slow
async def test_entries_stay_in_the_log_if_archiving_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def fail(self: LogArchive, entries: object) -> None:
        raise StorageFull("the disk is full")

    archive = tmp_path / "archive"
    async with LocalCluster(tmp_path, **SETTINGS, compacted_log_dir=archive) as cluster:
        node = await cluster.bootstrap()
        for number in range(20):
            await node.raft.propose(b"entry %d" % number)
        with monkeypatch.context() as full, caplog.at_level(logging.ERROR):
            full.setattr(LogArchive, "append", fail)
            before = node.raft.metrics().compacted_index
            await node.raft.admin.make_snapshot()
            assert node.raft.metrics().compacted_index == before
        assert "the log is not compacted" in caplog.text
        assert await node.raft.propose(b"later") == b"later:1"
        await node.raft.admin.make_snapshot()
        assert node.raft.metrics().compacted_index > 20
        found = [entry.data for entry in ArchiveReader(archive).entries(0, 1000) if entry.data]
        assert found == [*(b"entry %d" % number for number in range(20)), b"later"]


@pytest.mark.slow
async def test_a_machine_that_lost_its_disk_starts_another_archive(tmp_path: Path) -> None:
    """The old archive can be on another disk. It must not prevent the start."""
    archive, address = tmp_path / "archive", free_address()
    config = Config(**SETTINGS, compacted_log_dir=archive)
    for data in (b"old", b"new", b"newer"):
        disk = tmp_path / ("first" if data == b"old" else "second")
        node = Raft.open(Tally(), address=address, cluster=[address], data_dir=disk, config=config)
        async with node as raft:
            await raft.ready(timeout=60)
            await raft.propose(data)
            await raft.admin.make_snapshot()
    (subdirectory,) = (path for path in archive.iterdir() if path.is_dir())
    for directory, expected in ((archive, [b"old"]), (subdirectory, [b"new", b"newer"])):
        found = [entry.data for entry in ArchiveReader(directory).entries(0, 99)]
        assert [data for data in found if data] == expected


def test_the_cli_reports_a_missing_archive(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["describe", "logs", "--archive", str(tmp_path)]) == EXIT_USAGE
    assert "no archive" in capsys.readouterr().err
    assert main(["describe", "logs"]) == EXIT_USAGE
    assert "PATH" in capsys.readouterr().err
