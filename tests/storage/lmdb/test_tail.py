"""The tail file after a crash: each single damage is repaired or stops the node.

See the decision "The tail file".
"""

from __future__ import annotations

import errno
import os
import shutil
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path
from random import Random
from unittest.mock import ANY, Mock

import pytest

from raftify.core.types import Entry, HardState
from raftify.errors import StorageCorrupted, StorageError, StorageFull
from raftify.settings.config import Config
from raftify.storage import LmdbStorage, LogReader, StableStorage, WriteBatch
from raftify.storage.lmdb import LmdbEnvironment
from raftify.storage.records.directory import LocalTailFile, set_aside_log, take_back_log
from raftify.storage.records.entries import EntryCache
from raftify.storage.records.tail import PAGE_BYTES
from raftify.testing.simulation.disk import SimulatedDisk
from raftify.testing.simulation.disk_files import ProcessIsDead
from tests.storage.making import IDENTITY, MEMBERS, make_entries
from tests.support.storage.other_programs import delete, replace_by_copy, truncate

#: The first append creates the file, so the entries from 3 to `LAST` are only there.
LAST = 7
HALF = LocalTailFile.size_bytes // 2


def append(storage: StableStorage, count: int = 1, size: int = 10) -> None:
    for _ in range(count):
        index = storage.last_index() + 1
        entries = make_entries(index, index + 1, size=size)
        storage.write(WriteBatch(entries=entries, hard_state=HardState(1, 0, index - 1)))


def new_store(directory: Path) -> LmdbStorage:
    storage = LmdbStorage.create(directory)
    storage.initialize(IDENTITY, MEMBERS)
    append(storage, LAST - 1)
    return storage


@pytest.fixture
def storage(tmp_path: Path) -> Iterator[LmdbStorage]:
    with closing(new_store(tmp_path / "live")) as storage:
        yield storage


def path_of(storage: LmdbStorage) -> Path:
    assert storage.path is not None
    return storage.path


def crashed(storage: LmdbStorage) -> Path:
    """Return a directory with the files that a crash would leave now."""
    copy = path_of(storage).with_name("crashed")
    shutil.rmtree(copy, ignore_errors=True)
    return Path(shutil.copytree(path_of(storage), copy))


def overwrite(directory: Path, offset: int, data: bytes) -> None:
    with (directory / "log.tail").open("r+b") as file:
        file.seek(offset)
        file.write(data)


def offset_of(index: int) -> int:
    return (index - 2) * PAGE_BYTES


def check_log(directory: Path, last: int) -> None:
    """The offline tools and the node must find the same log."""
    expected = make_entries(2, last + 1, size=10)
    with LogReader.open(directory) as reader:
        assert (list(reader.entries()), list(reader.verify())) == (expected, [])
        assert list(reader.entries(last, last + 1)) == expected[-1:]
        assert reader.hard_state.commit == last - 1
    with closing(LmdbStorage.create(directory)) as storage:
        assert storage.entries(2, storage.last_index() + 1) == expected
        assert storage.initial_state().hard_state.commit == last - 1


def check_stops(directory: Path, message: str) -> None:
    before = {path: path.read_bytes() for path in directory.glob("log.[mt]*[bl]")}
    for open_log in (LogReader.open, LmdbStorage.create):
        with pytest.raises(StorageCorrupted, match=message):
            open_log(directory)
    assert {path: path.read_bytes() for path in before} == before


@pytest.mark.slow
def test_appends_need_no_transaction_and_survive_a_crash(storage: LmdbStorage) -> None:
    first = storage._env.last_txn_id()
    for _ in range(12):  # the file is filled twice
        append(storage, 25)
        check_log(crashed(storage), storage.last_index())
    assert storage._env.last_txn_id() == first + 2


@pytest.mark.parametrize("low", range(2, LAST + 1))
def test_replaced_entries_do_not_return_after_a_crash(tmp_path: Path, low: int) -> None:
    """Entry 2 is in LMDB. Fault runs rarely replace entries of the file, because a new term has
    usually caused a transaction before."""
    expected = make_entries(2, low) + make_entries(low, low + 1, term=2)
    with closing(LmdbStorage.create(tmp_path / "live")) as storage:
        storage.initialize(IDENTITY, MEMBERS)
        for entry in make_entries(2, LAST + 1):
            storage.write(WriteBatch(entries=[entry]))
        storage.write(WriteBatch(entries=expected[-1:], hard_state=HardState(2, 0, 1)))
        with closing(LmdbStorage.create(crashed(storage))) as again:
            assert again.entries(2, again.last_index() + 1) == expected


@pytest.mark.parametrize("hard_state", [HardState(1, 3, LAST), HardState(2, 0, LAST)])
def test_a_vote_or_term_that_is_written_with_entries_survives_a_crash(
    storage: LmdbStorage, hard_state: HardState
) -> None:
    """The tail file has neither. A node that forgets its vote could vote twice in one term."""
    storage.write(WriteBatch(entries=make_entries(LAST + 1, LAST + 2), hard_state=hard_state))
    with closing(LmdbStorage.create(crashed(storage))) as again:
        assert again.initial_state().hard_state == hard_state


def test_a_clean_stop_moves_all_entries_to_lmdb(storage: LmdbStorage) -> None:
    storage.close()
    assert not (path_of(storage) / "log.tail").exists()
    check_log(path_of(storage), LAST)


@pytest.mark.slow
@pytest.mark.parametrize("half", [0, HALF])
@pytest.mark.parametrize("index", [2, 3, LAST - 1, LAST])
def test_one_damaged_area_loses_nothing(
    storage: LmdbStorage, half: int, index: int, caplog: pytest.LogCaptureFixture
) -> None:
    """Zeros are also the result of a write that the disk has lost."""
    for skip, damage in ((0, bytes(PAGE_BYTES)), (50, b"\xff"), (9, b"\xff" * 100_000)):
        overwrite(directory := crashed(storage), half + offset_of(index) + skip, damage)
        check_log(directory, LAST)
    assert ("check the disk" in caplog.text) == (index < LAST)


def test_a_last_record_without_a_valid_copy_is_a_torn_write(storage: LmdbStorage) -> None:
    directory = crashed(storage)
    for half in (0, HALF):
        overwrite(directory, half + offset_of(LAST) + 50, b"\xff")
    check_log(directory, LAST - 1)


@pytest.mark.parametrize("index", range(3, LAST))
def test_a_lost_record_before_a_valid_one_stops_the_node(storage: LmdbStorage, index: int) -> None:
    directory = crashed(storage)
    for half in (0, HALF):
        overwrite(directory, half + offset_of(index), bytes(PAGE_BYTES))
    check_stops(directory, f"lacks the entries after index {index - 1}")


def test_a_deleted_file_stops_the_node(storage: LmdbStorage) -> None:
    ((directory := crashed(storage)) / "log.tail").unlink()
    check_stops(directory, "log.tail is missing")


def test_a_truncated_file_stops_the_node(storage: LmdbStorage) -> None:
    os.truncate((directory := crashed(storage)) / "log.tail", offset_of(5))
    check_stops(directory, "is truncated")


def test_a_deleted_database_is_not_replaced(storage: LmdbStorage) -> None:
    ((directory := crashed(storage)) / "log.mdb").unlink()
    with pytest.raises(StorageCorrupted, match=r"is missing, but the directory has log\.tail"):
        LmdbStorage.create(directory)


@pytest.mark.parametrize(
    ("name", "message"), [("log.tail", "older than the log"), ("log.mdb", "newer than the log")]
)
def test_an_old_file_stops_the_node(storage: LmdbStorage, name: str, message: str) -> None:
    old = (path_of(storage) / name).read_bytes()
    append(storage)
    storage.write(WriteBatch(hard_state=HardState(1, 2, 1)))
    storage.write(WriteBatch(entries=make_entries(LAST + 2, LAST + 3)))
    ((directory := crashed(storage)) / name).write_bytes(old)
    check_stops(directory, message)


def test_the_file_of_an_earlier_run_stops_the_node(storage: LmdbStorage) -> None:
    old = (path_of(storage) / "log.tail").read_bytes()
    storage.close()
    with closing(LmdbStorage.create(path_of(storage))) as again:
        append(again, 2)
        ((directory := crashed(again)) / "log.tail").write_bytes(old)
    check_stops(directory, "older than the log")


def test_the_data_of_an_entry_cannot_forge_a_record(storage: LmdbStorage, tmp_path: Path) -> None:
    with closing(LmdbStorage.create(tmp_path / "other")) as other:
        other.initialize(replace(IDENTITY, store_id="guessed"), MEMBERS)
        append(other, LAST + 1)
        forged = (path_of(other) / "log.tail").read_bytes()[offset_of(LAST + 2) :][:PAGE_BYTES]
    data = forged[: PAGE_BYTES // 2].ljust(PAGE_BYTES - 1, b"\0") * 14  # shifts by one byte
    for padding in range(PAGE_BYTES - 80, PAGE_BYTES - 40, 13):
        index = storage.last_index() + 1
        storage.write(WriteBatch(entries=[Entry(index=index, term=1, data=bytes(padding) + data)]))
    content = (path_of(storage) / "log.tail").read_bytes()
    assert any(content.startswith(forged[:64], at) for at in range(0, len(content), PAGE_BYTES))
    with closing(LmdbStorage.create(crashed(storage))) as recovered:
        assert recovered.last_index() == storage.last_index()


@pytest.mark.parametrize("harm", [delete, replace_by_copy, truncate])
def test_a_file_that_is_lost_while_the_node_runs_loses_nothing(
    storage: LmdbStorage, harm: Callable[[Path], None]
) -> None:
    check = storage.directory_check()
    assert check is not None
    check()
    harm(path_of(storage) / "log.tail")
    with pytest.raises(StorageError, match=r"log\.tail (does not exist|is not the|was truncated)"):
        check()
    storage.close()
    check_log(path_of(storage), LAST)


def test_a_stop_keeps_the_file_of_another_directory(storage: LmdbStorage, tmp_path: Path) -> None:
    directory = crashed(storage)
    path_of(storage).rename(tmp_path / "moved")
    directory.rename(path_of(storage))
    storage.close()
    check_log(path_of(storage), LAST)
    check_log(tmp_path / "moved", LAST)


def test_the_file_is_set_aside_with_its_log(storage: LmdbStorage) -> None:
    set_aside_log(directory := crashed(storage))
    LmdbStorage.create(directory).close()
    take_back_log(directory, directory / "old-1")
    check_log(directory, LAST)


def test_the_quota_counts_the_entries_in_the_file(storage: LmdbStorage) -> None:
    measure = storage.space_check()
    assert measure is not None
    before, txn_id = measure().log_bytes, storage._env.last_txn_id()
    append(storage, 3, size=20_000)
    assert storage._env.last_txn_id() == txn_id
    assert measure().log_bytes >= before + 60_000


@pytest.mark.parametrize("number", [errno.ENOSPC, errno.EIO])
def test_a_failed_write_never_counts(
    storage: LmdbStorage, monkeypatch: pytest.MonkeyPatch, number: int
) -> None:
    """The record can be complete in the file, and the file can survive its removal."""
    write = LocalTailFile.write

    def fail(file: LocalTailFile, offsets: tuple[int, int], data: bytes) -> None:
        write(file, offsets, data)
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(LocalTailFile, "write", fail)
    monkeypatch.setattr(LocalTailFile, "remove", LocalTailFile.close)
    if number == errno.EIO:
        with pytest.raises(StorageError, match="Input/output error"):
            storage.write(WriteBatch(entries=make_entries(LAST + 1, LAST + 5)))
    append(storage, 2)  # LMDB has space
    check_log(crashed(storage), LAST + 2)


@pytest.mark.parametrize("size", [10, 100_000])
def test_a_stop_after_an_interrupted_write_does_not_damage_the_log(
    storage: LmdbStorage, monkeypatch: pytest.MonkeyPatch, size: int
) -> None:
    """The write is durable in the file or in LMDB, but the state in memory does not have it."""
    with monkeypatch.context() as patch:
        patch.setattr(EntryCache, "extended", Mock(side_effect=KeyboardInterrupt))
        with pytest.raises(KeyboardInterrupt):
            append(storage, size=size)
    storage.close()
    with closing(LmdbStorage.create(path_of(storage))) as again:
        assert again.entries(2, LAST + 1) == make_entries(2, LAST + 1, size=10)
        assert again.last_index() == LAST + 1


def test_appends_need_no_free_file_descriptor(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    error = OSError(errno.EMFILE, os.strerror(errno.EMFILE))
    with closing(LmdbStorage.create(tmp_path / "live")) as storage:
        storage.initialize(IDENTITY, MEMBERS)
        with monkeypatch.context() as patch:
            patch.setattr(os, "open", Mock(side_effect=error))
            append(storage, LAST - 1)
        check_log(crashed(storage), LAST)


def test_an_append_flushes_the_cache_of_the_drive_on_macos(
    storage: LmdbStorage, monkeypatch: pytest.MonkeyPatch
) -> None:
    """There, `fsync` leaves the data in that cache. LMDB also uses F_FULLFSYNC."""
    fcntl = pytest.importorskip("fcntl")
    with monkeypatch.context() as patch:
        patch.setattr(sys, "platform", "darwin")
        patch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
        patch.setattr(fcntl, "fcntl", call := Mock())
        append(storage)
    call.assert_called_once_with(ANY, 51)


def test_a_node_starts_on_a_full_disk_after_a_crash() -> None:
    disk = SimulatedDisk(Random(1))
    storage = disk.open()
    storage.initialize(IDENTITY, MEMBERS)
    append(storage, LAST - 1)
    disk.crash()
    disk.full = True
    storage = disk.open(Config(entry_cache_bytes=0))
    assert storage.entries(2, LAST + 1) == make_entries(2, LAST + 1, size=10)
    disk.full = False
    append(storage, 3)
    disk.crash()
    assert disk.open().entries(2, LAST + 4) == make_entries(2, LAST + 4, size=10)


@pytest.mark.slow
@pytest.mark.parametrize("size", [10, 5000])
def test_a_power_failure_in_each_write_keeps_the_acknowledged_entries(size: int) -> None:
    """The writes create, fill, reuse and remove the file. One bit flips after each failure."""
    lost_last = set()
    for operations in range(45):
        disk = SimulatedDisk(Random(operations))
        storage, acknowledged = disk.open(), 1
        storage.initialize(IDENTITY, MEMBERS)
        disk.crash_after(operations)
        with suppress(ProcessIsDead):
            for acknowledged in range(1, 42):  # noqa: B007 - used below
                append(storage, size=size)
            acknowledged += 1
            storage.close()
        assert disk.is_open is False
        pages = disk._tables.tail
        for key in Random(operations).sample(pages.keys, min(len(pages.keys), 1)):
            pages.put(key, bytes([pages.values[key][0] ^ 1]) + pages.values[key][1:])
        storage = disk.open()
        last = storage.last_index()
        assert storage.entries(2, last + 1) == make_entries(2, last + 1, size=size)
        assert last - acknowledged in (0, 1)
        lost_last.add(last == acknowledged)
    assert lost_last == {False, True}


def test_a_full_disk_at_two_starts_does_not_look_like_a_lost_record(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each start creates the file, and then fails in the transaction that would record this."""
    new_store(tmp_path).close()
    with monkeypatch.context() as patch:
        patch.setattr(LmdbEnvironment, "writing", Mock(side_effect=StorageFull("no space")))
        for _ in range(2):
            with closing(LmdbStorage.create(tmp_path)) as storage, pytest.raises(StorageFull):
                append(storage)
    with closing(LmdbStorage.create(tmp_path)) as storage:
        assert storage.last_index() == LAST
