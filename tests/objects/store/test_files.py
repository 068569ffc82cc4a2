"""The files of a running member are copied or removed, and its process reaches its limits."""

from __future__ import annotations

import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from raftify.errors import StorageCorrupted, StorageError
from raftify.objects.store.directory import open_readers
from raftify.objects.store.lmdb_file import LmdbRecords
from raftify.objects.store.records import Changes
from raftify.objects.store.replica import Replica
from raftify.raft.node.shared import periodic
from tests.objects.leader.hazards import Hazards
from tests.objects.leader.single import single
from tests.objects.store.replicas import apply, contents, file_of
from tests.support.forked_python import PYTHON
from tests.support.other_programs import delete, replace_by_copy, truncate
from tests.support.quick_start import quick_start  # noqa: F401 - a fixture
from tests.support.simulation import until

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
from raftify.objects.store.lmdb_file import LmdbRecords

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


def find(directory: Path, pattern: str) -> Path:
    return next(directory.glob(pattern))


HARMS = [
    ("records", delete),
    ("records/*.mdb", delete),
    ("records/*.mdb", replace_by_copy),
    ("records/*-lock", delete),
    ("records/*-lock", replace_by_copy),
]


@pytest.mark.parametrize("has_child", [False, True])
async def test_a_member_rebuilds_records_that_another_program_has_removed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_child: bool
) -> None:
    monkeypatch.setattr(periodic, "_DIRECTORY_CHECK_INTERVAL", 0.05)
    async with single(Hazards, tmp_path, subprocess=has_child) as node:
        replica = node.raft.state_machine()
        count = await node.call(Hazards.add)
        for pattern, harm in HARMS:
            # In the second round, the command needs a file that the child has not opened yet.
            for has_command in (False, True):
                old = replica.records
                harm(find(tmp_path, pattern))
                if has_command:
                    count += 1
                    assert await node.call(Hazards.add) == count
                await until(lambda old=old: replica.records is not old and replica.is_usable, 20)
        (tmp_path / "records" / "CURRENT").unlink()
        assert await node.call(Hazards.add) == count + 1
        assert not replica.problems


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
