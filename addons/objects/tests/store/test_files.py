"""The files of the records are copied or removed, and the process reaches its limits."""

from __future__ import annotations

import mmap
import os
import resource
import shutil
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path

import pytest

from addons.objects.tests.support.replicas import apply, contents, file_of
from raftify.errors import StorageCorrupted, StorageError, StorageFull
from raftify_objects.store.directory import open_readers
from raftify_objects.store.lmdb.file import LmdbRecords
from raftify_objects.store.records import Changes
from raftify_objects.store.replica import Replica
from tests.support.forked_python import PYTHON
from tests.support.storage.other_programs import delete, replace_by_copy, truncate

pytestmark = [pytest.mark.real, pytest.mark.skipif(sys.platform != "linux", reason="uses /proc")]


@pytest.fixture
def replica(tmp_path: Path) -> Iterator[Replica]:
    replica = Replica(tmp_path / "data")
    replica.reset()
    yield replica
    replica.close(None)


def write_all(replica: Replica, *values: bytes) -> None:
    """Give 100 records each of the values, in one transaction for each value."""
    for value in values:
        apply(replica, Changes({b"t%03d" % number: value * 100 for number in range(100)}))


# -- copies ---------------------------------------------------------------------------------

READ_AND_COPY = """
import shutil, sys
from pathlib import Path
from raftify_objects.store.lmdb.file import LmdbRecords

file = Path(sys.argv[1])
reader = LmdbRecords(file, readonly=True).reader()
shutil.copytree(file.parent, sys.argv[2])
print("copied", flush=True)
sys.stdin.readline()
print(*{value[:1].decode() for _, value in reader.scan(b"t", b"u")}, flush=True)
"""


@contextmanager
def other_reader(replica: Replica, copy: Path, expected: str) -> Iterator[None]:
    """Let another process begin a read and copy the files. It ends the read after the block."""
    command = [*PYTHON, "-c", READ_AND_COPY, str(file_of(replica)), str(copy)]
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as child:
        assert child.stdout is not None
        assert child.stdout.readline() == "copied\n"
        yield
        assert child.communicate("\n")[0].strip() == expected


def test_a_read_sees_one_state_after_the_member_has_copied_its_files(
    replica: Replica, tmp_path: Path
) -> None:
    write_all(replica, b"a")
    with closing(replica.reader()) as reader:
        shutil.copytree(tmp_path / "data", tmp_path / "first")
        with other_reader(replica, tmp_path / "second", "a"):
            pass
        replica.clear_dead_readers()
        write_all(replica, b"b", b"c", b"d", b"e")
        assert set(contents(reader).values()) == {b"a" * 100}


def test_a_read_of_a_child_sees_one_state_after_the_child_has_copied_the_files(
    replica: Replica, tmp_path: Path
) -> None:
    write_all(replica, b"a")
    with other_reader(replica, tmp_path / "copy", "a"):
        replica.clear_dead_readers()
        write_all(replica, b"b", b"c", b"d", b"e")


# -- deleted and replaced files -------------------------------------------------------------


@pytest.mark.parametrize("pattern", ["*.mdb", "*-lock"])
def test_a_child_does_not_read_a_copy_of_a_file(replica: Replica, pattern: str) -> None:
    assert isinstance(replica.records, LmdbRecords)
    directory = file_of(replica).parent
    wanted = replica.records.file_id
    replica.close(None)  # one process cannot open a file twice
    replace_by_copy(next(directory.glob(pattern)))
    with pytest.raises(StorageError, match="was replaced"):
        open_readers(directory)(wanted)


def test_a_truncated_file_is_damaged(replica: Replica) -> None:
    write_all(replica, b"a")
    replica.check_files()
    assert not replica.damage
    truncate(file_of(replica))
    replica.check_files()
    assert "was truncated" in replica.damage


def open_files() -> list[str]:
    paths = [*Path("/proc/self/fd").iterdir()]
    return [str(path.readlink()) for path in paths if path.is_symlink()]


@pytest.mark.parametrize("stops", [False, True])
def test_an_earlier_file_frees_its_space_without_a_garbage_collection(
    replica: Replica, stops: bool
) -> None:
    write_all(replica, b"a")
    leaked = replica.records  # as the frames of an exception in a reference cycle do
    assert isinstance(leaked, LmdbRecords)
    reader = replica.reader()
    replica.reset()
    replica.check_files()
    assert reader.get(b"t000") == b"a" * 100
    assert f"{leaked.path} (deleted)" in open_files()
    if stops:
        replica.close(None)
    else:
        reader.close()
        replica.check_files()
    assert not [name for name in open_files() if name.startswith(str(leaked.path))]


def test_a_replaced_file_gets_no_checkpoint(replica: Replica) -> None:
    replace_by_copy(file_of(replica))
    with pytest.raises(StorageCorrupted, match="is not the file"):
        replica.close(b"checkpoint")
    assert replica.read_checkpoint() is None


def test_a_snapshot_is_installed_after_the_directory_was_deleted(replica: Replica) -> None:
    apply(replica, Changes({b"a": b"1"}))
    snapshot = replica.snapshot()
    delete(file_of(replica).parent)
    replica.restore(snapshot)
    assert contents(replica.reader()) == {b"a": b"1"}


# -- limits of the process ------------------------------------------------------------------


def used_address_space() -> int:
    return int(Path("/proc/self/statm").read_text().split()[0]) * mmap.PAGESIZE


@contextmanager
def limited(kind: int, value: int) -> Iterator[None]:
    before = resource.getrlimit(kind)
    resource.setrlimit(kind, (value, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(kind, before)


def grow(replica: Replica, mebibytes: int) -> None:
    first = replica.head.revision
    for number in range(first, first + mebibytes):
        apply(replica, Changes({b"t%03d" % number: bytes(1 << 20)}))


@pytest.fixture
def small_map(tmp_path: Path) -> Iterator[Replica]:
    """A replica whose map has 16 MiB, because it was opened with little address space."""
    replica = Replica(tmp_path)
    with limited(resource.RLIMIT_AS, used_address_space() + (300 << 20)):
        replica.reset()
    yield replica
    replica.close(None)


def test_the_records_leave_most_of_a_limited_address_space_to_the_program(tmp_path: Path) -> None:
    before = used_address_space()
    with limited(resource.RLIMIT_AS, before + (8 << 30)), ExitStack() as stack:
        for number in range(3):
            replica = Replica(tmp_path / str(number))
            replica.reset()
            stack.callback(replica.close, None)
        assert used_address_space() - before < 2 << 30


@pytest.mark.slow
def test_a_full_map_grows_when_there_is_address_space(small_map: Replica) -> None:
    with limited(resource.RLIMIT_AS, used_address_space() + (30 << 20)):
        with pytest.raises(StorageFull, match="ulimit -v"):
            grow(small_map, 20)
        small_map.reader().close()
    grow(small_map, 20)
    snapshot = small_map.snapshot()
    with limited(resource.RLIMIT_AS, used_address_space() + (300 << 20)):
        small_map.restore(snapshot)
    assert len(contents(small_map.reader())) == small_map.head.revision > 30


def test_a_full_map_waits_for_the_open_readers_and_refuses_new_ones(small_map: Replica) -> None:
    apply(small_map, Changes({b"a": b"1"}))
    reader = small_map.reader()
    with pytest.raises(StorageFull, match="when the running reads have ended"):
        grow(small_map, 20)
    with pytest.raises(StorageError, match="is being enlarged"):
        small_map.reader()
    assert contents(reader) == {b"a": b"1"}
    grow(small_map, 5)
    assert len(contents(small_map.reader())) == small_map.head.revision


def test_a_map_does_not_grow_during_a_sync(
    small_map: Replica, monkeypatch: pytest.MonkeyPatch
) -> None:
    """LMDB fails a sync while it has no map, and a failed sync counts as damage."""
    may_end = threading.Event()
    map_sizes = []
    join = threading.Thread.join

    def sync(records: LmdbRecords) -> None:
        may_end.wait()
        map_sizes.append(records._environment.info()["map_size"])

    def end_and_join(thread: threading.Thread) -> None:
        may_end.set()
        join(thread)

    monkeypatch.setattr("raftify_objects.store.lmdb.file._LARGE_FILE_BYTES", 2 << 20)
    monkeypatch.setattr("raftify_objects.store.lmdb.file._UNSYNCED_BYTES", 1 << 20)
    monkeypatch.setattr(LmdbRecords, "sync", sync)
    monkeypatch.setattr(threading.Thread, "join", end_and_join)
    grow(small_map, 20)
    may_end.set()
    assert map_sizes[:1] == [16 << 20]


def test_pages_are_not_released_during_a_sync(
    replica: Replica, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The release replaces the map, too."""
    may_end = threading.Event()
    syncs = []
    join = threading.Thread.join

    def end_and_join(thread: threading.Thread) -> None:
        may_end.set()
        join(thread)

    monkeypatch.setattr("raftify_objects.store.lmdb.file._LARGE_FILE_BYTES", 0)
    monkeypatch.setattr("raftify_objects.store.lmdb.file._UNSYNCED_BYTES", 1)
    monkeypatch.setattr(LmdbRecords, "sync", lambda _: syncs.append(may_end.wait()))
    monkeypatch.setattr(threading.Thread, "join", end_and_join)
    apply(replica, Changes({b"a": b"1"}))
    replica.release_pages()
    assert syncs == [True]


READ_WITH_A_SMALL_MAP = """
import resource, sys
from pathlib import Path
from raftify_objects.store.lmdb.file import LmdbRecords

used = int(Path("/proc/self/statm").read_text().split()[0]) * resource.getpagesize()
resource.setrlimit(resource.RLIMIT_AS, (used + (300 << 20), resource.RLIM_INFINITY))
records = LmdbRecords(Path(sys.argv[1]), readonly=True)
print("opened", flush=True)
sys.stdin.readline()
print(sum(1 for _ in records.reader().scan(b"t", b"u")))
"""


@pytest.mark.slow
def test_the_map_of_a_child_follows_the_file(replica: Replica) -> None:
    command = [*PYTHON, "-c", READ_WITH_A_SMALL_MAP, str(file_of(replica))]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        assert child.stdout is not None
        assert child.stdout.readline() == b"opened\n"
        grow(replica, 40)
        assert child.communicate(b"\n")[0] == b"40\n"


def test_a_rebuild_can_be_repeated_after_a_lack_of_descriptors(replica: Replica) -> None:
    """StorageFull makes the node repeat the call. Each round fails at a later descriptor."""
    apply(replica, Changes({b"a": b"1"}))
    snapshot = replica.snapshot()
    for free in range(8):
        for rebuild in (replica.reset, partial(replica.restore, snapshot)):
            try:
                with free_descriptors(free):
                    rebuild()
            except StorageFull as error:
                assert "ulimit -n" in str(error)  # noqa: PT017 - the last rounds do not raise
                rebuild()
        assert contents(replica.reader()) == {b"a": b"1"}


@contextmanager
def free_descriptors(count: int) -> Iterator[None]:
    """Let this process open only `count` more files."""
    descriptors = [os.open(os.devnull, os.O_RDONLY) for _ in range(count + 1)]
    for descriptor in descriptors:
        os.close(descriptor)
    with limited(resource.RLIMIT_NOFILE, descriptors[-1]):
        yield


def test_a_write_beyond_the_limit_for_files_names_it_and_can_be_repeated(replica: Replica) -> None:
    with limited(resource.RLIMIT_FSIZE, 3 << 20), pytest.raises(StorageFull, match="ulimit -f"):
        grow(replica, 4)
    grow(replica, 2)
    assert len(contents(replica.reader())) == replica.head.revision == 4
