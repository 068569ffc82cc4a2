"""Opening a log directory with LmdbStorage: locks, format versions, and checks of the records."""

from __future__ import annotations

import errno
import os
import signal
import subprocess
from pathlib import Path

import lmdb
import pytest

from raftify.core.types import HardState
from raftify.errors import (
    NotALogDirectory,
    StorageCorrupted,
    StorageError,
    StorageLocked,
)
from raftify.settings.config import Config
from raftify.settings.peers import MAX_FEATURE_LEVEL
from raftify.storage import LmdbStorage, LogReader, WriteBatch
from raftify.storage.records import directory
from raftify.storage.records import format as schema
from raftify.wire.old_formats import OLDEST_FORMAT
from tests.storage.making import IDENTITY, MEMBERS, make_entries
from tests.storage.raw import get_raw, pack_state, put_raw
from tests.support.forked_python import PYTHON
from tests.support.storage.rocksdb import needs_rocksdb


def make_store(directory: Path) -> LmdbStorage:
    storage = LmdbStorage.create(directory)
    storage.initialize(IDENTITY, MEMBERS)
    storage.write(WriteBatch(entries=make_entries(2, 20), hard_state=HardState(1, 1, 15)))
    return storage


def put_record(directory: Path, key: bytes, record: bytes) -> None:
    put_raw(directory, schema.META_DB, key, record)


def test_default_directory_is_that_of_the_config(tmp_path: Path) -> None:
    config = Config(log_dir=tmp_path / "a" / "b")
    LmdbStorage.create(config=config).close()
    assert (tmp_path / "a" / "b" / "log.mdb").is_file()


def test_directory_can_be_opened_only_once(tmp_path: Path) -> None:
    storage = make_store(tmp_path)
    with pytest.raises(StorageLocked, match="in this process"):
        LmdbStorage.create(tmp_path)
    with pytest.raises(StorageLocked, match="in this process"):
        LogReader.open(tmp_path)
    storage.close()
    LmdbStorage.create(tmp_path).close()


@pytest.mark.slow
@pytest.mark.real
def test_directory_is_locked_until_the_other_process_ends(tmp_path: Path) -> None:
    script = (
        "import sys; from raftify.storage import LmdbStorage\n"
        "s = LmdbStorage.create(sys.argv[1]); print('open', flush=True); sys.stdin.read()"
    )
    with subprocess.Popen(
        [*PYTHON, "-c", script, str(tmp_path)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    ) as other:
        assert other.stdout is not None
        assert other.stdout.readline() == b"open\n"
        with pytest.raises(StorageLocked, match=f"in process {other.pid}"):
            LmdbStorage.create(tmp_path)
        other.kill()
        other.wait()
    LmdbStorage.create(tmp_path).close()


_FORK_AND_DIE = """
import os, signal, sys
from raftify.storage import LmdbStorage
storage = LmdbStorage.create(sys.argv[1])
if os.fork() == 0:
    print(os.getpid(), flush=True)
    os.kill(os.getppid(), signal.SIGKILL)
signal.freeze()
"""


@pytest.mark.real
@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
def test_forked_child_does_not_keep_the_lock(tmp_path: Path) -> None:
    """A lock belongs to the open file, which a forked child inherits."""
    script = [*PYTHON, "-c", _FORK_AND_DIE, str(tmp_path)]
    with subprocess.Popen(script, stdout=subprocess.PIPE) as node:
        assert node.stdout is not None
        child = int(node.stdout.readline())
        try:
            node.wait()
            LmdbStorage.create(tmp_path).close()
        finally:
            os.kill(child, signal.SIGKILL)


_FORK_AND_READ = """
import os, signal, sys
from examples.rocksdb_store import RocksStore
from raftify.node.start.open_store import open_backend
for number, backend in enumerate([None, RocksStore]):
    storage = open_backend(backend, sys.argv[1] + str(number))
    if os.fork() == 0:
        signal.alarm(20)
        try:
            storage.last_index()
        except Exception as error:
            print(repr(error), flush=True)
        del storage
        sys.exit()
    print(os.wait()[1], storage.last_index(), flush=True)
"""


@pytest.mark.slow
@pytest.mark.real
@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
@needs_rocksdb
def test_storage_cannot_be_used_in_a_forked_process(tmp_path: Path) -> None:
    """The process waited forever for a thread of RocksDB when it exited."""
    script = [*PYTHON, "-c", _FORK_AND_READ, str(tmp_path)]
    done = subprocess.run(script, stdout=subprocess.PIPE, check=True, timeout=50)
    lmdb_error, lmdb_exit, rocksdb_error, rocksdb_exit = done.stdout.decode().splitlines()
    for error in (lmdb_error, rocksdb_error):
        assert error.startswith("StorageError(")
        assert "this process was forked from the one that uses it" in error
    assert lmdb_exit == rocksdb_exit == "0 0"


@pytest.mark.parametrize("number", [errno.EOPNOTSUPP, errno.ENOLCK, errno.EIO])
def test_file_system_without_locks_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number: int
) -> None:
    def fail(descriptor: int) -> None:
        raise OSError(number, os.strerror(number))

    with monkeypatch.context() as patched:
        patched.setattr(directory, "_lock", fail)
        with pytest.raises(StorageError, match=os.strerror(number)) as caught:
            LmdbStorage.create(tmp_path)
    assert not isinstance(caught.value, StorageLocked)
    LmdbStorage.create(tmp_path).close()


def test_other_format_versions_are_rejected(tmp_path: Path) -> None:
    make_store(tmp_path).close()
    for number, reason in (
        (MAX_FEATURE_LEVEL + 1, "Install the newer version"),
        (OLDEST_FORMAT - 1, "old raftify version"),
    ):
        version = schema.encode_version(number)
        put_record(tmp_path, schema.FORMAT_KEY, schema.pack_record(schema.FORMAT_KEY, version))
        for open_it in (LmdbStorage.create, LogReader.open):
            with pytest.raises(StorageError, match=f"format {number}.*{reason}"):
                open_it(tmp_path)


@pytest.mark.parametrize(
    ("key", "what"),
    [
        (schema.FORMAT_KEY, "record 'format' is missing"),
        (schema.STATE_KEY, "record 'state' is missing"),
        (schema.MEMBERSHIP_KEY, "does not match the other records"),
        (schema.IDENTITY_KEY, "does not match the other records"),
    ],
)
def test_missing_record_is_detected(tmp_path: Path, key: bytes, what: str) -> None:
    make_store(tmp_path).close()
    put_raw(tmp_path, schema.META_DB, key, None)
    with pytest.raises(StorageCorrupted, match=what):
        LmdbStorage.create(tmp_path)


@pytest.mark.parametrize(
    "key", [schema.IDENTITY_KEY, schema.STATE_KEY, schema.MEMBERSHIP_KEY, schema.SNAPSHOT_KEY]
)
def test_checksum_of_every_record_is_verified(tmp_path: Path, key: bytes) -> None:
    make_store(tmp_path).close()
    for record in (b"", b"abc", schema.pack_record(b"other", b"x"), schema.pack_record(key, b"\7")):
        put_record(tmp_path, key, record)
        with pytest.raises(StorageCorrupted):
            LmdbStorage.create(tmp_path)


def test_commit_index_after_the_last_entry_is_detected(tmp_path: Path) -> None:
    """Must be detected before the core starts (etcd-io/etcd#5664)."""
    make_store(tmp_path).close()
    state = schema.decode_state(get_raw(tmp_path, schema.META_DB, schema.STATE_KEY)[4:])
    state.state.hard_state.commit = 99
    put_record(tmp_path, schema.STATE_KEY, pack_state(state._replace(txn_id=state.txn_id + 1)))
    with pytest.raises(StorageCorrupted, match="committed up to 99, last index 19"):
        LmdbStorage.create(tmp_path)


@pytest.mark.parametrize("what", ["nothing", "empty directory", "file", "other", "foreign"])
def test_reader_rejects_other_directories(tmp_path: Path, what: str) -> None:
    path = tmp_path / "there"
    if what == "file":
        path.write_bytes(b"text")
    elif what != "nothing":
        path.mkdir()
    if what == "other":
        (path / "data.mdb").write_bytes(b"text")
    elif what == "foreign":
        with lmdb.open(str(path / "log.mdb"), subdir=False) as env, env.begin(write=True) as txn:
            txn.put(b"key", b"value")
    before = sorted(os.walk(tmp_path))
    with pytest.raises(NotALogDirectory, match="there"):
        LogReader.open(path)
    assert sorted(os.walk(tmp_path)) == before


def test_error_names_an_invalid_path(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("text")
    with pytest.raises(StorageError, match="file"):
        LmdbStorage.create(tmp_path / "file")


def test_lmdb_file_of_another_program_is_rejected(tmp_path: Path) -> None:
    with lmdb.open(str(tmp_path / "log.mdb"), subdir=False) as env, env.begin(write=True) as txn:
        txn.put(b"key", b"value")
    with pytest.raises(NotALogDirectory, match="not written by raftify"):
        LmdbStorage.create(tmp_path)


def test_too_large_map_is_reported(tmp_path: Path) -> None:
    with pytest.raises(StorageError, match="lmdb_map_size"):
        LmdbStorage.create(tmp_path, Config(lmdb_map_size=1 << 60))
