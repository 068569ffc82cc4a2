"""The archive of compacted entries."""

from __future__ import annotations

import errno
import os
from pathlib import Path

import pytest

from raftify.errors import (
    ConfigError,
    NotALogDirectory,
    StorageCorrupted,
    StorageError,
    StorageFull,
    StorageIdentityMismatch,
    Unavailable,
)
from raftify.storage import backend
from raftify.storage.backend import DiskFile, LocalDirectory
from raftify.storage.interface import StoreIdentity
from raftify.storage.log_archive import ArchiveReader, LogArchive
from tests.storage.making import IDENTITY, make_entries


def open_archive(directory: Path, max_bytes: int = 0) -> LogArchive:
    return LogArchive(LocalDirectory(directory), IDENTITY, max_bytes)


def test_appended_entries_can_be_read(tmp_path: Path) -> None:
    archive = open_archive(tmp_path / "new" / "archive")
    archive.append(make_entries(2, 10))
    archive.append(make_entries(10, 12, term=3))
    reader = ArchiveReader(tmp_path / "new" / "archive")
    assert (reader.first_index, reader.last_index, reader.owner()) == (2, 11, IDENTITY)
    everything = [*make_entries(2, 10), *make_entries(10, 12, term=3)]
    assert [*reader.entries(0, 100)] == everything
    assert [*reader.entries(9, 11)] == everything[7:9]
    assert [*reader.entries(11, 11)] == []


def test_a_newer_format_is_not_reported_as_damage(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr("raftify.storage.log_archive._FORMAT", "raftify archive 2")
        open_archive(tmp_path).append(make_entries(2, 4))
    with pytest.raises(StorageError, match="'raftify archive 2'"):
        [*ArchiveReader(tmp_path).entries(2, 4)]


def test_new_directories_are_synced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Archived entries are deleted from the log, so a crash must not lose the directory."""
    synced: list[Path] = []
    monkeypatch.setattr(backend, "sync_directory", synced.append)
    open_archive(tmp_path / "new" / "archive")
    assert synced == [tmp_path / "new", tmp_path]


def test_the_name_of_an_existing_directory_is_synced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An operator has just created it, or a process that was killed before its sync."""
    synced: list[Path] = []
    monkeypatch.setattr(backend, "sync_directory", synced.append)
    open_archive(tmp_path)
    assert synced == [tmp_path.parent]


def test_archived_entries_are_not_written_again(tmp_path: Path) -> None:
    """After a crash between archiving and compaction, the same entries are archived again."""
    open_archive(tmp_path).append(make_entries(2, 10))
    archive = open_archive(tmp_path)
    archive.append(make_entries(2, 10))
    archive.append(make_entries(5, 13))
    assert [*ArchiveReader(tmp_path).entries(0, 100)] == make_entries(2, 13)
    assert len([*tmp_path.iterdir()]) == 2


def test_reader_skips_a_gap_only_on_request(tmp_path: Path) -> None:
    """A node that received a snapshot never had the entries that it covers."""
    archive = open_archive(tmp_path)
    archive.append(make_entries(2, 5))
    archive.append(make_entries(50, 55))
    with pytest.raises(ConfigError, match="high"):
        next(ArchiveReader(tmp_path).entries(3, -1))
    reader = ArchiveReader(tmp_path)
    for low, high in ((3, 52), (3, 6), (49, 52), (10, 20)):
        with pytest.raises(Unavailable, match="entries 5 to 49"):
            next(reader.entries(low, high))
    assert [entry.index for entry in reader.entries(0, 5)] == [2, 3, 4]
    assert [entry.index for entry in reader.entries(50, 52)] == [50, 51]
    found = [entry.index for entry in reader.entries(3, 52, skip_gaps=True)]
    assert found == [3, 4, 50, 51]


def test_oldest_files_are_deleted_above_the_limit(tmp_path: Path) -> None:
    archive = open_archive(tmp_path, max_bytes=3000)
    for low in range(2, 100, 10):
        archive.append(make_entries(low, low + 10, size=80))
        assert archive.last_index == low + 9
    reader = ArchiveReader(tmp_path)
    assert 0 < sum(segment.size_bytes for segment in reader.segments) <= 3000
    assert reader.last_index == 101
    assert [*reader.entries(0, 999)] == make_entries(reader.first_index, 102, size=80)
    archive.append(make_entries(102, 103, size=10_000))
    assert ArchiveReader(tmp_path).first_index == 102, "the newest file must be kept"


def test_unfinished_file_is_ignored(tmp_path: Path) -> None:
    open_archive(tmp_path).append(make_entries(2, 10))
    (left,) = tmp_path.iterdir()
    (tmp_path / f"{10:020}-{20:020}.entries.tmp").write_bytes(left.read_bytes()[:50])
    assert ArchiveReader(tmp_path).last_index == 9
    assert open_archive(tmp_path).last_index == 9
    assert len([*tmp_path.iterdir()]) == 1


def test_the_files_of_other_programs_are_kept(tmp_path: Path) -> None:
    (tmp_path / "notes.tmp").write_text("notes")
    open_archive(tmp_path)
    assert (tmp_path / "notes.tmp").read_text() == "notes"


@pytest.mark.parametrize("at", [0, 30, 60, 65, 80, 120, -1])
def test_flipped_bit_is_detected(tmp_path: Path, at: int) -> None:
    open_archive(tmp_path).append(make_entries(2, 10))
    (file,) = tmp_path.iterdir()
    data = bytearray(file.read_bytes())
    data[at] ^= 4
    file.write_bytes(data)
    with pytest.raises(StorageCorrupted, match="is corrupted"):
        list(ArchiveReader(tmp_path).entries(0, 100))


@pytest.mark.parametrize("size", [10, 200, -1])
def test_truncated_file_is_detected(tmp_path: Path, size: int) -> None:
    open_archive(tmp_path).append(make_entries(2, 10))
    (file,) = tmp_path.iterdir()
    file.write_bytes(file.read_bytes()[:size])
    with pytest.raises(StorageCorrupted, match="is corrupted"):
        list(ArchiveReader(tmp_path).entries(0, 100))


def test_archive_of_another_node_is_rejected(tmp_path: Path) -> None:
    open_archive(tmp_path).append(make_entries(2, 10))
    for other in (
        StoreIdentity("stores", 2, "store_id-1"),
        StoreIdentity("stores", 1, "wiped"),
        StoreIdentity("other", 1, "store_id-1"),
    ):
        with pytest.raises(StorageIdentityMismatch, match="compacted_log_dir"):
            LogArchive(LocalDirectory(tmp_path), other, 0)


def test_missing_archive_is_reported(tmp_path: Path) -> None:
    with pytest.raises(NotALogDirectory, match="has no archive"):
        ArchiveReader(tmp_path)


def test_append_can_be_repeated_after_a_full_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    class FullFile(DiskFile):
        def sync(self) -> None:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    archive = open_archive(tmp_path)
    archive.append(make_entries(2, 10))
    with monkeypatch.context() as full:
        full.setattr(LocalDirectory, "create", lambda self, name: FullFile(self.path / name))
        with pytest.raises(StorageFull):
            archive.append(make_entries(10, 20))
    assert len([*tmp_path.iterdir()]) == 1
    archive.append(make_entries(10, 20))
    assert [*ArchiveReader(tmp_path).entries(0, 100)] == make_entries(2, 20)
