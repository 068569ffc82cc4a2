"""The files of a running member are copied or removed, and its process reaches its limits."""

from __future__ import annotations

import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from raftify.objects.store.records import Changes
from raftify.objects.store.replica import Replica
from tests.objects.store.replicas import apply, contents, file_of
from tests.support.forked_python import PYTHON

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
