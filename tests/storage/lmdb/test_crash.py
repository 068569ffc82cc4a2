"""Crashes of LmdbStorage: kills at selected system calls, and simulated power failures.

The storage suite kills writers at random times (`test_contract.py`). `sync_points` observes the
real syncs. `page_images` tears single transactions, and depends on the order in which LMDB writes
and syncs its pages, which `test_pages_are_synced_before_the_meta_page` checks.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from raftify.core.types import HardState
from raftify.storage import LmdbStorage, WriteBatch
from tests.storage.making import IDENTITY, MEMBERS, make_entries, make_snapshot
from tests.support.forked_python import PYTHON
from tests.support.storage.rocksdb import needs_rocksdb

#: RAFTIFY_SOAK multiplies the number of seeds, for long test runs.
SOAK = int(os.environ.get("RAFTIFY_SOAK", "1"))
#: The suffixes of the files in which each backend stores entries.
_SYNCED_FILES = {"lmdb": (".mdb", ".tail"), "sqlite": (".db-wal",), "rocksdb": (".log",)}


@pytest.mark.slow
@pytest.mark.real
def test_kill_at_each_system_call_leaves_a_complete_state(
    tmp_path: Path,
) -> None:
    died = _tally("kill_points", tmp_path, seeds=3 * SOAK)
    if died == {"impossible": 1}:
        pytest.skip("this machine does not support seccomp filters")
    assert died.keys() >= {
        "pages",
        "sync",
        "meta page",
        "second copy",
        "snapshot sync",
        "snapshot name",
    }
    # If a call fails, the writer must raise one of these errors, and must not report corruption.
    assert min(died["StorageError"], died["StorageFull"]) >= 3
    assert not died.keys() & {"StorageCorrupted", "something else"}


@pytest.mark.slow
@pytest.mark.real
@pytest.mark.parametrize(
    "backend", ["lmdb", "sqlite", pytest.param("rocksdb", marks=needs_rocksdb)]
)
def test_acknowledged_writes_survive_a_power_failure(tmp_path: Path, backend: str) -> None:
    """The disk keeps only the data and the names for which the storage has called a sync."""
    found = _tally("sync_points", tmp_path / backend, seeds=SOAK)
    if found == {"impossible": 1}:
        pytest.skip("this machine does not support seccomp filters")
    assert found.keys() >= {"directory", ".tmp", *_SYNCED_FILES[backend]}


@pytest.mark.slow
@pytest.mark.real
def test_a_partly_written_transaction_leaves_a_complete_state(tmp_path: Path) -> None:
    """An incomplete sync and a stale page must be detected."""
    found = _tally("page_images", tmp_path, seeds=2 * SOAK)
    assert found["incomplete_sync: corrupted"] > 100
    assert found["stale: corrupted"] > 10
    for kind in ("unsynced", "torn", "synced"):
        assert found[f"{kind}: correct"] > 100
        assert f"{kind}: corrupted" not in found


def _tally(program: str, directory: Path, seeds: int) -> dict[str, int]:
    """Run a program of this folder with several seeds. Return the counts that it prints."""
    done = subprocess.run(
        [*PYTHON, "-m", f"tests.storage.{program}", str(directory), "0", str(seeds)],
        capture_output=True,
        text=True,
        timeout=55 * SOAK,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    counts = (line.rpartition(": ") for line in done.stdout.splitlines())
    return {what: int(count) for what, _, count in counts}


def test_unfinished_files_are_deleted_after_a_crash(tmp_path: Path) -> None:
    storage = LmdbStorage.create(tmp_path)
    storage.initialize(IDENTITY, MEMBERS)
    storage.write(WriteBatch(entries=make_entries(2, 20), hard_state=HardState(1, 1, 15)))
    storage.save_snapshot(make_snapshot(storage, 12, file_id="kept"))
    make_snapshot(storage, 13, file_id="neverSaved")
    storage.close()
    (tmp_path / "snapshots" / "halfway.0123.tmp").write_bytes(b"half")
    (tmp_path / "log.mdb.new").write_bytes(b"half a new log")
    LmdbStorage.create(tmp_path).close()
    assert [path.name for path in (tmp_path / "snapshots").iterdir()] == ["kept.snapshot"]


def test_crash_during_creation_leaves_no_store(tmp_path: Path) -> None:
    (tmp_path / "log.mdb.new").write_bytes(b"half a new log")
    storage = LmdbStorage.create(tmp_path)
    assert storage.identity() is None
    storage.close()


_WRITES = """
import sys
from raftify.storage import LmdbStorage, WriteBatch
from tests.storage.making import IDENTITY, MEMBERS, make_entries
storage = LmdbStorage.create(sys.argv[1])
storage.initialize(IDENTITY, MEMBERS)
print("begin", file=sys.stderr, flush=True)
for i in range(2, 52):
    storage.write(WriteBatch(entries=make_entries(i, i + 1, size=100 if i % 2 else 70_000 + i)))
"""
#: LMDB writes this many bytes of a meta page.
_META_BYTES = "120"


@pytest.mark.slow
@pytest.mark.real
@pytest.mark.skipif(not Path("/usr/bin/strace").exists(), reason="needs strace")
def test_pages_are_synced_before_the_meta_page(tmp_path: Path) -> None:
    """A transaction must sync its pages, and then write the meta page with a synchronous
    descriptor. `page_images` relies on this order. A small append has two copies and one sync."""
    trace = tmp_path / "trace"
    calls = "openat,pwrite64,writev,pwritev,fsync,fdatasync,msync,write"
    command = ["strace", "-f", "-e", f"trace={calls}", "-o", str(trace), sys.executable, "-c"]
    subprocess.run([*command, _WRITES, str(tmp_path / "log")], check=True, timeout=50)
    before, _, after = trace.read_text().partition('"begin')
    synced_at_once = {
        line.rpartition("= ")[2]
        for line in before.splitlines()
        if "log.mdb" in line and "O_DSYNC" in line
    }
    assert synced_at_once
    letters = tail = ""
    for line in after.splitlines():
        call, _, arguments = line.split(maxsplit=1)[-1].partition("(")
        is_meta = call == "pwrite64" and f", {_META_BYTES}, " in arguments
        if call == "openat" and "log.tail" in line:
            tail = line.rpartition("= ")[2]
        elif call == "pwrite64" and arguments.partition(",")[0] == tail:
            letters += "t"
        elif is_meta:
            assert arguments.partition(",")[0] in synced_at_once
            letters += "m"
        elif call in ("writev", "pwritev", "pwrite64"):
            letters += "p"
        elif call in ("fdatasync", "fsync", "msync"):
            letters += "s"
    assert re.fullmatch("ss(p+smtts){25}", letters), letters  # first the new file and its name
