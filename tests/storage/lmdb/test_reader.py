"""LogReader with an LMDB log, also while its node is running."""

from __future__ import annotations

import shutil
import subprocess
from contextlib import closing
from pathlib import Path

import pytest

from raftify.core.types import HardState
from raftify.errors import Compacted, StorageCorrupted, StorageError, StorageLocked, Unavailable
from raftify.settings.config import Config
from raftify.storage import LmdbStorage, LogReader, WriteBatch
from raftify.storage.backend import Environment, Transaction
from raftify.storage.lmdb import LmdbEnvironment
from raftify.storage.records import entries as entry_blocks
from raftify.storage.records import format as schema
from raftify.wire.codec import encode_entry
from tests.storage.making import IDENTITY, MEMBERS, fill, make_entries, make_snapshot
from tests.storage.raw import put_raw
from tests.support.forked_python import PYTHON


def make_store(directory: Path) -> LmdbStorage:
    """Without a cache, each write is one transaction and one block."""
    storage = LmdbStorage.create(directory, Config(entry_cache_bytes=0))
    fill(storage)
    return storage


def test_reader_returns_all_data(tmp_path: Path) -> None:
    storage = make_store(tmp_path)
    state, snapshot = storage.initial_state(), storage.latest_snapshot()
    storage.close()
    before = {path: path.stat().st_mtime_ns for path in tmp_path.rglob("*")}
    with LogReader.open(str(tmp_path)) as reader:
        assert reader.path == tmp_path
        assert reader.identity == IDENTITY
        assert reader.hard_state == state.hard_state
        assert reader.membership == MEMBERS
        assert reader.snapshot == snapshot
        assert reader.known_store_ids == {3: "three"}
        assert (reader.first_index, reader.last_index) == (50, 301)
        assert list(reader.entries()) == make_entries(50, 302)
        assert list(reader.entries(77, 90)) == make_entries(77, 90)
        assert list(reader.entries(high=51)) == make_entries(50, 51)
        assert list(reader.verify()) == []
        with pytest.raises(Compacted):
            reader.entries(49)
        with pytest.raises(Unavailable):
            reader.entries(50, 303)
    after = {path: path.stat().st_mtime_ns for path in tmp_path.rglob("*")}
    lock = tmp_path / "log.mdb-lock"
    assert {**after, lock: 0} == {**before, lock: 0}
    with pytest.raises(StorageError):
        list(reader.entries())


def test_copy_without_lock_files_is_read_and_not_modified(tmp_path: Path) -> None:
    make_store(tmp_path / "log").close()
    copy = tmp_path / "copy"
    copy.mkdir()
    (copy / "log.mdb").write_bytes((tmp_path / "log" / "log.mdb").read_bytes())
    with LogReader.open(copy) as reader:
        assert list(reader.entries()) == make_entries(50, 302)
    assert [path.name for path in copy.iterdir()] == ["log.mdb"]


def test_every_corrupted_block_is_reported_once(tmp_path: Path) -> None:
    """Also the first block, and several consecutive ones."""
    make_store(tmp_path).close()
    corrupted = [42, 52, 62, 112, 182, 192, 202]
    for first in corrupted:
        put_raw(tmp_path, schema.LOG_DB, schema.pack_key(first), b"garbage" * 10)
    with LogReader.open(tmp_path) as reader:
        found = [str(damage) for damage in reader.verify()]
        assert len(found) == len(corrupted)
        for damage, first in zip(found, corrupted, strict=True):
            assert f"index {first} is corrupted" in damage
        assert list(reader.entries(72, 102)) == make_entries(72, 102)
        # The block before a corrupted one cannot be verified either.
        with pytest.raises(StorageCorrupted, match="index 112"):
            next(reader.entries(102, 103))
        with pytest.raises(StorageCorrupted, match="index 62"):
            next(reader.entries(70, 130))


def test_missing_and_misplaced_blocks_are_detected(tmp_path: Path) -> None:
    make_store(tmp_path).close()
    encoded = [encode_entry(entry) for entry in make_entries(92, 102)]
    block = schema.pack_block(92, encoded, 0)
    put_raw(tmp_path, schema.LOG_DB, schema.pack_key(72), block)
    put_raw(tmp_path, schema.LOG_DB, schema.pack_key(122), None)
    block = schema.pack_block(125, encoded, 0)
    put_raw(tmp_path, schema.LOG_DB, schema.pack_key(125), block)
    with LogReader.open(tmp_path) as reader:
        found = [str(damage) for damage in reader.verify()]
    assert "index 72 is corrupted: the checksum is wrong" in found[0]
    assert any("index 122 is missing" in damage for damage in found)


_WRITER = """
import sys
from raftify.settings.config import Config
from raftify.core.types import HardState
from raftify.storage import LmdbStorage, WriteBatch
from tests.storage.making import *
storage = LmdbStorage.create(sys.argv[1])
while True:
    low = storage.last_index() + 1
    entries = make_entries(low, low + 50, term=2)
    storage.write(WriteBatch(entries=entries, hard_state=HardState(2, 1, low + 49)))
    if low // 50 % 10 == 0:
        storage.save_snapshot(make_snapshot(storage, low, term=2))
        storage.compact(low - 100)
        print(low, flush=True)
"""


@pytest.mark.slow
@pytest.mark.real
def test_log_of_a_running_node_can_be_read(tmp_path: Path) -> None:
    """The node writes and compacts its log all the time, and reuses pages."""
    make_store(tmp_path).close()
    with subprocess.Popen([*PYTHON, "-c", _WRITER, str(tmp_path)], stdout=subprocess.PIPE) as node:
        assert node.stdout is not None
        node.stdout.readline()
        read_whole, lost_race = 0, 0
        while read_whole < 20 and lost_race < 2_000:
            with LogReader.open(tmp_path) as reader:
                last = reader.last_index
                assert reader.hard_state.commit <= last
                try:
                    entries = list(reader.entries())
                    assert list(reader.verify()) == []
                except Compacted:
                    lost_race += 1
                    continue
                assert entries[-1].index == last
                read_whole += 1
        assert node.poll() is None
        node.kill()
    assert read_whole == 20


_GROW = """
import sys
from raftify.settings.config import Config
from raftify.storage import LmdbStorage, WriteBatch
from tests.storage.making import *
storage = LmdbStorage.create(sys.argv[1], Config(lmdb_map_size=64 << 20))
storage.write(WriteBatch(entries=make_entries(2, 1002, size=10_000)))
storage.close()
"""


@pytest.mark.slow
@pytest.mark.real
def test_reader_follows_an_increased_map_size(tmp_path: Path) -> None:
    storage = LmdbStorage.create(tmp_path, Config(lmdb_map_size=2 << 20))
    storage.initialize(IDENTITY, MEMBERS)
    storage.close()
    with LogReader.open(tmp_path) as reader:
        assert reader.last_index == 1
        subprocess.run([*PYTHON, "-c", _GROW, str(tmp_path)], check=True, timeout=50)
        reader.refresh()
        assert list(reader.entries()) == make_entries(2, 1002, size=10_000)


_READ_AND_DIE = """
import os, sys
from raftify.storage import LogReader
reader = LogReader.open(sys.argv[1])
with reader._env.reading():
    os._exit(0)
"""


@pytest.mark.slow
@pytest.mark.real
def test_killed_reader_does_not_prevent_page_reuse(tmp_path: Path) -> None:
    """LMDB keeps the pages for a killed reader until `reader_check` is called."""
    storage = make_store(tmp_path)
    subprocess.run([*PYTHON, "-c", _READ_AND_DIE, str(tmp_path)], check=True, timeout=50)
    sizes = []
    for _ in range(60):
        low = storage.last_index() + 1
        entries = make_entries(low, low + 20, size=5_000)
        storage.write(WriteBatch(entries=entries, hard_state=HardState(1, 1, low + 19)))
        storage.save_snapshot(make_snapshot(storage, low + 19))
        storage.compact(low + 20)
        sizes.append((tmp_path / "log.mdb").stat().st_size)
    assert sizes[-1] == sizes[10]
    storage.close()


_REPLACE = """
import sys
from raftify.settings.config import Config
from raftify.core.types import HardState
from raftify.storage import LmdbStorage, WriteBatch
from tests.storage.making import *
storage = LmdbStorage.create(sys.argv[1], Config(entry_cache_bytes=0))
for low in range(302, 3002, 100):
    storage.write(WriteBatch(entries=make_entries(low, low + 100, term=5)))
print("ready", flush=True)
sys.stdin.readline()
end = int(sys.argv[2])
storage.write(WriteBatch(entries=make_entries(295, end, term=3), hard_state=HardState(6, 1, 294)))
storage.write(WriteBatch(entries=make_entries(end, end + 5, term=6)))
print("replaced", flush=True)
sys.stdin.readline()
"""


class _Follower:
    """A node in another process. `replace` makes it replace its entries from index 295 on."""

    def __init__(self, directory: Path, end: int) -> None:
        make_store(directory).close()
        self._process = subprocess.Popen(
            [*PYTHON, "-c", _REPLACE, str(directory), str(end)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        self._expect(b"ready\n")

    def replace(self) -> None:
        assert self._process.stdin is not None
        self._process.stdin.write(b"\n")
        self._process.stdin.flush()
        self._expect(b"replaced\n")

    def _expect(self, line: bytes) -> None:
        assert self._process.stdout is not None
        assert self._process.stdout.readline() == line

    def close(self) -> None:
        self._process.kill()
        self._process.communicate()


@pytest.mark.slow
@pytest.mark.real
@pytest.mark.parametrize("end", [296, 340, 5000])
def test_entries_can_be_replaced_while_they_are_listed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, end: int
) -> None:
    """A follower replaces conflicting entries. Its log can be shorter or longer afterwards (Raft
    paper, section 5.3)."""
    monkeypatch.setattr(entry_blocks, "READ_BYTES", 0)
    with closing(_Follower(tmp_path, end)) as node, LogReader.open(tmp_path) as reader:
        listed = reader.entries()
        before = [next(listed) for _ in range(350)]
        assert [before[0].index, before[-1].index, before[-1].term] == [50, 399, 5]
        node.replace()
        after = list(listed)
        # The block that was already read is listed completely. It ends at 401.
        assert [entry.index for entry in after[:2]] == [400, 401]
        assert after[2:] == make_entries(402, min(end, 3002), term=3)


@pytest.mark.slow
@pytest.mark.real
@pytest.mark.parametrize("end", [296, 340, 5000])
def test_entries_can_be_replaced_while_they_are_verified(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, end: int
) -> None:
    """The term decreases from 5 to 3 where the check continues with the new entries."""
    monkeypatch.setattr(entry_blocks, "READ_BYTES", 0)
    read_blocks = entry_blocks.read_blocks
    seen: list[int] = []

    def replace_behind(
        env: Environment, txn: Transaction, low: int, high: int, max_bytes: int
    ) -> list[schema.EntryBlock]:
        seen.append(low)
        blocks = read_blocks(env, txn, low, high, max_bytes)
        if low == 402:
            node.replace()
        return blocks

    with closing(_Follower(tmp_path, end)) as node, LogReader.open(tmp_path) as reader:
        monkeypatch.setattr(entry_blocks, "read_blocks", replace_behind)
        assert list(reader.verify()) == []
    assert seen.count(402) == 1
    # The check continued with the new entries, up to the end of the shorter log.
    assert (max(seen) > 501) == (end == 5000)


OPEN_AND_LOCK = """
import sys
from raftify.errors import StorageLocked
from raftify.storage import LmdbStorage, LogReader

LogReader.open(sys.argv[1]).close()
try:
    LmdbStorage.create(sys.argv[1])
except StorageLocked:
    sys.exit(0)
sys.exit(1)
"""


@pytest.mark.slow
@pytest.mark.real
@pytest.mark.parametrize("mistake", ["copy", "second reader"])
def test_a_node_keeps_its_locks_if_its_program_opens_the_files(
    tmp_path: Path, mistake: str
) -> None:
    """Otherwise the next reader resets LMDB's table of readers and its transaction number."""
    directory = tmp_path / "log"
    with closing(make_store(directory)) as storage:
        if mistake == "copy":
            shutil.copytree(directory, tmp_path / "copy")
        else:
            with pytest.raises(StorageLocked):
                LogReader.open(directory)
        environment = storage._env
        assert isinstance(environment, LmdbEnvironment)
        with environment.reading():
            before = environment._env.readers()
            subprocess.run([*PYTHON, "-c", OPEN_AND_LOCK, str(directory)], check=True)
            assert environment._env.readers() == before
