"""The records in memory and in LMDB, without a node."""

from __future__ import annotations

import os
import re
import struct
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import closing, suppress
from hashlib import sha256
from mmap import PAGESIZE
from pathlib import Path
from random import Random
from unittest.mock import Mock

import lmdb
import pytest
from msgspec import msgpack

from addons.objects.tests.support.replicas import (
    all_items,
    apply,
    contents,
    entry_after,
    file_of,
    flip_bit,
)
from raftify.errors import (
    ConfigError,
    RejectEntry,
    StorageCorrupted,
    StorageError,
)
from raftify_objects.store.lmdb.checksums import add_checksums, first_bad_key
from raftify_objects.store.lmdb.file import LmdbRecords
from raftify_objects.store.records import (
    END,
    MAX_KEY_BYTES,
    SHAPE,
    ChangeEntry,
    Changes,
    Head,
    StoreReader,
    read_head,
)
from raftify_objects.store.replica import Replica
from raftify_objects.store.snapshot import MAGIC
from tests.support.storage.lmdb_layout import Layout, flip_at


@pytest.fixture
def on_disk(tmp_path: Path) -> Iterator[Replica]:
    replica = Replica(tmp_path)
    replica.reset()
    yield replica
    replica.close(None)


@pytest.fixture(params=["memory", "lmdb"])
def replica(request: pytest.FixtureRequest, on_disk: Replica) -> Replica:
    return on_disk if request.param == "lmdb" else Replica(None)


def numbered(count: int, value: bytes = b"v") -> Changes:
    return Changes({b"t\0%07d" % number: value for number in range(count)})


@pytest.mark.slow
def test_the_records_behave_like_a_sorted_dict_and_readers_keep_their_view(
    replica: Replica,
) -> None:
    random, model, views = Random(1), dict[bytes, bytes](), []

    def key() -> bytes:
        return b"k%d" % random.randrange(3000)

    for step in range(40):
        changes = [
            Changes(
                {key(): random.choice([None, b"", b"%d" % step]) for _ in range(150)},
                [(key(), key())] if random.random() < 0.15 else [],
            )
            for _ in range(3)
        ]
        for change in changes:
            for low, high in change.ranges:
                model = {k: v for k, v in model.items() if not low <= k < high}
            model = {k: v for k, v in (model | change.records).items() if v is not None}
        apply(replica, *changes)
        views.append((replica.reader(), model))
    assert max(len(model) for _, model in views) > 1000
    for reader, model in views:
        for low, high in [(key(), key()), (b"a", key()), (key(), b"z"), (b"x", b"z")]:
            expected = sorted(item for item in model.items() if low <= item[0] < high)
            assert [*reader.scan(low, high)] == expected
            assert [*reader.scan(low, high, reverse=True)] == expected[::-1]
            assert reader.get(low) == model.get(low)
        assert len(all_items(reader)) == len(model) + 1  # the sum matches; 1 is the head
        assert contents(reader) == model


def test_the_limits_of_keys_and_ranges(replica: Replica) -> None:
    records = {b"\xff" * (MAX_KEY_BYTES - 1) + bytes([last]): b"v" for last in range(250, 256)}
    apply(replica, Changes({**records}))
    low, high = b"\xff" * 10, b"\xff" * 2000
    with closing(replica.reader()) as reader:
        assert dict(reader.scan(low, high)) == dict(reader.scan(low, high, reverse=True)) == records
        assert [*reader.scan(high, high)] == [*reader.scan(b"", b"", reverse=True)] == []
        assert reader.get(high) is None
    assert replica.snapshot().count(low * 50) == len(records)
    apply(replica, Changes({}, [(low, high)]))
    assert low not in replica.snapshot()


def test_only_an_entry_of_the_leader_with_the_stored_base_takes_effect(replica: Replica) -> None:
    calls: list[tuple[Head, ChangeEntry | None]] = []
    replica.on_applied = lambda *arguments: calls.append(arguments)
    data = entry_after(Head(), Changes({b"a": b"1", SHAPE: b"shape"}))
    with pytest.raises(ConfigError, match="belongs to another program"):
        replica.apply(data)
    replica.entry_is_from_leader = True
    replica.apply(data)
    with pytest.raises(RejectEntry, match="another state"):
        replica.apply(entry_after(Head(), Changes({b"a": b"2"})))
    assert calls == [(Head(), msgpack.decode(data, type=ChangeEntry))]
    reader = replica.reader()
    assert (read_head(reader), replica.shape) == (replica.head, b"shape")
    assert contents(reader) == {b"a": b"1"}


def test_a_snapshot_has_the_state_of_its_start_and_replaces_no_open_view(
    replica: Replica, tmp_path: Path
) -> None:
    source = Replica(None)
    apply(source, numbered(1000), Changes({SHAPE: b"shape", b"large": bytes(1 << 19)}))
    expected, head, digest = contents(source.reader()), source.head, source.start_digest()
    with (tmp_path / "snapshot").open("wb") as file:
        finish = source.write_snapshot(file)
        apply(source, Changes({b"later": b""}))
        finish()
    apply(replica, Changes({b"old": b"1"}))
    old = replica.reader()
    replica.restore((tmp_path / "snapshot").read_bytes())
    assert (replica.head, replica.shape, contents(replica.reader())) == (head, b"shape", expected)
    assert replica.start_digest()() == digest() != source.start_digest()()
    assert contents(old) == {b"old": b"1"}
    assert len([*tmp_path.glob("records/*.mdb")]) == 1


def snapshot_by_the_rule(items: list[tuple[bytes, bytes]]) -> bytes:
    """A block ends after 1,000 records, or when its values have more than 256 KiB."""
    blocks: list[list[tuple[bytes, bytes]]] = [[]]
    size = 0
    for item in items:
        if len(blocks[-1]) == 1000 or size > 1 << 18:
            blocks.append([])
            size = 0
        blocks[-1].append(item)
        size += len(item[1])
    encoded = map(msgpack.encode, blocks)
    return MAGIC + b"".join(len(data).to_bytes(4) + data for data in encoded) + bytes(4)


@pytest.mark.parametrize("sizes", [[0], [256], [262], [263], [512], [0] * 300 + [1 << 17, 1 << 18]])
def test_the_blocks_of_a_snapshot_depend_only_on_its_records(
    replica: Replica, sizes: list[int]
) -> None:
    """Members of all releases compare their digests, and read their records in other batches."""
    random = Random(1)
    records = {b"t\0%07d" % number: bytes(random.choice(sizes)) for number in range(3500)}
    apply(replica, Changes({**records}))
    # In a file, this leaves dead records, and the new ones get a prefix.
    again = dict([*records.items()][1700:1800])
    apply(replica, Changes({**again}, [(b"t\x000001300", b"t\x000002800")]))
    with closing(replica.reader()) as reader:
        expected = snapshot_by_the_rule([*reader.scan(b"", END)])
    assert replica.snapshot() == expected
    assert replica.start_digest()() == sha256(expected).digest()


def test_a_batch_ends_with_the_first_large_value(on_disk: Replica) -> None:
    """The small values before it do not show how much memory the next thousand would need."""
    apply(on_disk, numbered(1200), Changes({b"u%d" % n: bytes(1 << 19) for n in range(4)}))
    with closing(on_disk.reader()) as reader:
        assert max(sum(map(len, batch.values)) for batch in reader.all_records()) < 1 << 20


def test_the_check_of_a_batch_finds_each_flipped_bit_and_exchanged_values() -> None:
    keys = [b"a", b"bb", b"cc", b"d"]
    stored, _ = add_checksums(keys, [b"", b"two", b"six", bytes(50)])
    assert first_bad_key(keys, stored) is None
    assert first_bad_key(keys, [stored[0], stored[2], stored[1], stored[3]]) == b"bb"
    for parts in (keys, stored):
        for number, intact in enumerate([*parts]):
            for bit in range(8 * len(intact)):
                parts[number] = (int.from_bytes(intact) ^ 1 << bit).to_bytes(len(intact))
                assert first_bad_key(keys, stored) == keys[number]
            parts[number] = intact


def block(*keys: bytes) -> bytes:
    data = msgpack.encode([(key, b"") for key in keys])
    return len(data).to_bytes(4) + data


@pytest.mark.parametrize(
    "rest",
    [
        block(b"b"),
        block(b"b") + block(b"b") + bytes(4),
        block(b"") + bytes(4),
        block(b"\0") + bytes(4),
        block(b"\0\0a") + bytes(4),
        block(bytes(MAX_KEY_BYTES + 1)) + bytes(4),
        b"\xff\xff\xff\xff",
        bytes(5),
    ],
)
def test_an_invalid_snapshot_changes_nothing(replica: Replica, tmp_path: Path, rest: bytes) -> None:
    apply(replica, Changes({b"a": b"1"}))
    files = {*tmp_path.rglob("*")}
    with pytest.raises(StorageCorrupted):
        replica.restore(MAGIC + rest)
    with pytest.raises(ConfigError, match="not that of a State class"):
        replica.restore(rest)
    with pytest.raises(StorageError, match="newer release"):
        replica.restore(b"raftify records 2\n" + rest)
    assert (contents(replica.reader()), {*tmp_path.rglob("*")}) == ({b"a": b"1"}, files)


@pytest.mark.parametrize("damaged", [b"the value", b"the key"])
def test_reads_snapshots_and_digests_verify_the_checksums(on_disk: Replica, damaged: bytes) -> None:
    apply(on_disk, Changes({b"t\0the key": b"the value"}))
    flip_bit(file_of(on_disk), damaged)
    reader, digest = on_disk.reader(), on_disk.start_digest()
    key = b"t\0the kex" if damaged == b"the key" else b"t\0the key"
    for read in (on_disk.snapshot, digest, lambda: reader.get(key), lambda: contents(reader)):
        with pytest.raises(StorageCorrupted, match="a record of 't' has a wrong checksum"):
            read()
    assert not on_disk.is_usable
    with pytest.raises(StorageCorrupted, match="rebuilds its records"):
        on_disk.reader()


@pytest.mark.parametrize("damaged", [b"a", b"z"])
def test_a_damaged_key_hides_no_record(on_disk: Replica, damaged: bytes) -> None:
    """A command would take a missing record for a default, and write its result to all members."""
    records: dict[bytes, bytes | None] = {b"t\0key %03d" % n: bytes(400) for n in range(60)}
    apply(on_disk, Changes(records))
    keys, intact = [*records], file_of(on_disk).read_bytes()
    for match in re.finditer(b"key ...", intact):  # also in the pages that refer to other pages
        with file_of(on_disk).open("r+b") as file:
            file.write(intact[: match.start()] + damaged + intact[match.start() + 1 :])
        with closing(on_disk.records.reader()) as reader:
            for key in keys:
                with suppress(StorageCorrupted):
                    assert reader.get(key) == records[key]
                for reverse in (False, True):
                    with suppress(StorageCorrupted):
                        assert [*dict(reader.scan(key, key + b"\0", reverse=reverse))] == [key]
    assert not on_disk.is_usable


@pytest.mark.parametrize(("number", "damaged"), [(2, b"a"), (3, b"z")])
def test_a_damaged_key_leaves_no_deleted_record(
    on_disk: Replica, number: int, damaged: bytes
) -> None:
    """The first key misleads the search for the start of the range. The second ends the range."""
    apply(on_disk, numbered(7))
    with file_of(on_disk).open("r+b") as file:
        file.seek(file.read().index(b"t\0%07d" % number))
        file.write(damaged)
    with pytest.raises(StorageCorrupted):
        apply(on_disk, Changes({}, [(b"t", b"u")]))


@pytest.mark.parametrize("hides", [True, False])
def test_no_snapshot_has_a_damaged_page_with_valid_records(on_disk: Replica, hides: bool) -> None:
    apply(on_disk, numbered(9))
    with file_of(on_disk).open("r+b") as file:
        # The header of a page ends with the size of its list of offsets, which follows it.
        start = file.read().index(b"t\x000000003") // PAGESIZE * PAGESIZE
        file.seek(start + 12)
        size, free, *offsets = struct.unpack("13H", file.read(26))
        if not hides:
            offsets[5] = offsets[4]
        file.seek(start + 12)
        file.write(struct.pack("13H", size - 2 * hides, free, *offsets))
    with pytest.raises(StorageCorrupted, match="records are missing" if hides else "order"):
        on_disk.snapshot()


def test_other_files_in_the_directory_are_kept(tmp_path: Path) -> None:
    (own := tmp_path / "records" / "customers.mdb").parent.mkdir()
    own.touch()
    replica = Replica(tmp_path)
    for _ in range(2):
        replica.reset()
    replica.close(None)
    assert own.exists()
    assert len([*own.parent.iterdir()]) == 4


def test_a_bad_record_in_a_replaced_file_is_no_damage(on_disk: Replica) -> None:
    apply(on_disk, Changes({b"a": b"the value"}))
    snapshot, old = on_disk.snapshot(), on_disk.reader()
    flip_bit(file_of(on_disk), b"the value")
    on_disk.restore(snapshot)
    with pytest.raises(StorageCorrupted):
        contents(old)
    assert on_disk.is_usable


def test_a_closed_reader_raises_also_within_a_scan(replica: Replica) -> None:
    apply(replica, numbered(10))
    reader = replica.reader()
    scan = reader.scan(b"t", b"u")
    next(scan)
    reader.close()
    reader.close()
    for read in (lambda: next(scan), lambda: reader.get(b"a"), lambda: contents(reader)):
        with pytest.raises(StorageError, match="closed"):
            read()


def test_another_thread_can_close_a_reader_and_the_file_during_reads(on_disk: Replica) -> None:
    apply(on_disk, numbered(500, bytes(5000)))

    def read(reader: StoreReader) -> None:
        with suppress(StorageError):
            while True:
                for key, _ in reader.scan(b"t", b"u"):
                    is_reading.set()
                    reader.get(key)

    for last in [False] * 20 + [True]:
        reader, is_reading = on_disk.reader(), threading.Event()
        thread = threading.Thread(target=read, args=(reader,))
        thread.start()
        is_reading.wait()
        on_disk.close(None) if last else reader.close()
        thread.join()
    assert on_disk.is_usable


def test_a_thousand_readers_can_be_open(on_disk: Replica) -> None:
    apply(on_disk, Changes({b"a": b"1"}))
    assert {reader.get(b"a") for reader in [on_disk.reader() for _ in range(1000)]} == {b"1"}


def test_a_large_file_is_synced_beside_the_writes_and_a_failed_sync_is_damage(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    syncs, may_end = list[str](), threading.Event()

    def sync(_records: LmdbRecords) -> None:
        syncs.append(threading.current_thread().name)
        may_end.wait()
        raise StorageError("Input/output error")

    monkeypatch.setattr("raftify_objects.store.lmdb.file._LARGE_FILE_BYTES", 1 << 19)
    monkeypatch.setattr("raftify_objects.store.lmdb.file._UNSYNCED_BYTES", 1 << 18)
    monkeypatch.setattr(LmdbRecords, "sync", sync)
    replica = Replica(tmp_path)
    replica.reset()
    for _ in range(50):
        apply(replica, numbered(100))
    assert syncs == []  # the kernel writes a small file quickly
    for _ in range(3):
        apply(replica, numbered(1000, bytes(1000)))
    may_end.set()
    replica.close(b"checkpoint")
    assert syncs == ["raftify-sync"]
    assert "Input/output error" in replica.damage
    assert Replica(tmp_path).read_checkpoint() is None


def test_scattered_writes_to_a_large_file_are_synced_in_small_parts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The log waits for each such sync. A disk with 100 MB/s writes 1,000 pages in 40 ms."""
    has_synced = threading.Event()
    monkeypatch.setattr("raftify_objects.store.lmdb.file._LARGE_FILE_BYTES", 0)
    monkeypatch.setattr(LmdbRecords, "sync", lambda _: has_synced.set())
    replica = Replica(tmp_path)
    replica.reset()
    for _ in range(10):
        apply(replica, numbered(100))
    replica.close(None)  # it waits for a running sync, and starts none
    assert has_synced.is_set()


def test_a_write_succeeds_if_no_thread_can_start_for_the_sync(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftify_objects.store.lmdb.file._LARGE_FILE_BYTES", 0)
    monkeypatch.setattr("raftify_objects.store.lmdb.file._UNSYNCED_BYTES", 1)
    monkeypatch.setattr(threading.Thread, "start", Mock(side_effect=RuntimeError))
    replica = Replica(tmp_path)
    replica.reset()
    apply(replica, Changes({b"a": b"1"}))
    replica.close(b"checkpoint")
    assert Replica(tmp_path).read_checkpoint() == b"checkpoint"


def test_the_checkpoint_exists_only_between_a_clean_stop_and_the_start(tmp_path: Path) -> None:
    first, second, third = (Replica(tmp_path) for _ in range(3))
    assert first.read_checkpoint() is None
    first.reset()
    apply(first, Changes({b"a": b"1"}))
    first.close(b"position")
    assert second.read_checkpoint() == b"position"
    second.resume()
    assert third.read_checkpoint() is None
    assert (second.head, contents(second.reader())) == (first.head, {b"a": b"1"})
    second.close(b"next")
    assert third.read_checkpoint() == b"next"


def test_no_flipped_bit_of_a_stopped_member_is_used(tmp_path: Path) -> None:
    replica = Replica(tmp_path)
    replica.reset()
    for value in (b"old", b"new"):
        apply(replica, numbered(200, value))
    replica.close(b"position")
    file = file_of(replica)
    for path in (file, file.with_name("CLEAN"), file.with_name("CURRENT")):
        intact = path.read_bytes()
        for offset in range(0, len(intact), 1 + len(intact) // 200):
            flip_at(path, offset)
            with pytest.raises(StorageCorrupted):
                Replica(tmp_path).resume()
            path.write_bytes(intact)
    file.unlink()
    with pytest.raises(StorageCorrupted):
        Replica(tmp_path).resume()


@pytest.mark.parametrize("field", ["transaction", "root", "leaf_pages", "last_page", "version"])
def test_a_meta_page_that_was_damaged_before_the_stop_is_not_used(
    tmp_path: Path, field: str
) -> None:
    """The checksum of the file is computed after this damage, so it matches."""
    replica = Replica(tmp_path)
    replica.reset()
    for value in (b"old", b"older", b"new"):
        apply(replica, numbered(200, value))
    layout = Layout(file_of(replica))
    layout.set_meta(field, layout.meta("root", is_newer=False) if field == "root" else 0)
    with pytest.raises(StorageCorrupted):  # noqa: PT012 - the stop or the start can find it
        replica.close(b"position")
        Replica(tmp_path).resume()


@pytest.mark.parametrize("last_page", [3, 1 << 20, 1 << 50])
def test_a_wrong_length_of_the_file_is_damage_and_no_lack_of_space(
    on_disk: Replica, last_page: int
) -> None:
    apply(on_disk, numbered(400))
    Layout(file_of(on_disk)).set_meta("last_page", last_page)
    with pytest.raises(StorageCorrupted):
        apply(on_disk, Changes({b"a": b"1"}))


def test_a_damaged_list_of_free_pages_is_no_lack_of_space(
    on_disk: Replica, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With real damage, LMDB reads beyond the page, and returns this error or ends the process."""
    error = lmdb.NotFoundError("mdb_txn_commit: MDB_NOTFOUND")
    monkeypatch.setattr("raftify_objects.store.lmdb.file._write_summary", Mock(side_effect=error))
    with pytest.raises(StorageCorrupted, match="MDB_NOTFOUND"):
        apply(on_disk, numbered(400))


def test_a_page_that_lmdb_cannot_write_is_no_lack_of_space(on_disk: Replica) -> None:
    apply(on_disk, numbered(9))
    # Byte 10 of a page has its flags. With this one, LMDB tries to write the page and far more.
    flip_at(file_of(on_disk), Layout(file_of(on_disk)).meta("root") * PAGESIZE + 10, bit=2)
    with pytest.raises(StorageCorrupted, match="although the disk has space"):
        apply(on_disk, numbered(9, b"w"))


def test_no_read_or_write_continues_with_an_earlier_state(on_disk: Replica) -> None:
    for value in (b"old", b"new"):
        apply(on_disk, numbered(200, value))
    layout = Layout(file_of(on_disk))
    layout.set_meta("root", layout.meta("root", is_newer=False))
    for use in (on_disk.records.reader, lambda: apply(on_disk, Changes({b"a": b"1"}))):
        with pytest.raises(StorageCorrupted, match="transaction 2 has the state of write 1"):
            use()
    assert not on_disk.is_usable


@pytest.mark.parametrize("is_overwritten", [False, True])
def test_no_snapshot_has_an_old_copy_of_a_page(on_disk: Replica, is_overwritten: bool) -> None:
    """All records have valid checksums, and their number and order are correct."""
    apply(on_disk, numbered(400, b"old"))
    old_leaf = Layout(file_of(on_disk)).children()[-1][1]
    with closing(on_disk.reader()):  # LMDB keeps the old page for it
        apply(on_disk, Changes({b"t\x000000399": b"new"}))
        layout = Layout(file_of(on_disk))
        layout.set(layout.children()[-1][0], old_leaf, size=4)
    if is_overwritten:
        apply(on_disk, Changes({b"t\x000000399": b"computed from the old value"}))
    for scan in (on_disk.start_digest(), on_disk.snapshot):
        with pytest.raises(StorageCorrupted, match="have old values"):
            scan()


READ_ON_DEMAND = """
import sys
from pathlib import Path
from raftify_objects.store.directory import open_readers
from raftify_objects.store.records import FileId

new_reader, readers = open_readers(Path(sys.argv[1])), []
for line in sys.stdin:
    name, *inodes = line.split()
    readers.append(new_reader(FileId(name, tuple(map(int, inodes)))))
    print(b"".join(reader.get(b"a") for reader in readers).decode(), flush=True)
"""


@pytest.mark.slow
@pytest.mark.real
def test_another_process_reads_across_an_install_and_leaves_no_reader(on_disk: Replica) -> None:
    command = [sys.executable, "-c", READ_ON_DEMAND, str(on_disk.path)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:

        def read() -> bytes:
            assert child.stdin and child.stdout  # noqa: PT018 - for the type checker
            assert isinstance(on_disk.records, LmdbRecords)
            file = on_disk.records.file_id
            os.write(child.stdin.fileno(), "{} {} {}\n".format(file.name, *file.inodes).encode())
            return child.stdout.readline().strip()

        apply(on_disk, Changes({b"a": b"1"}))
        snapshot = on_disk.snapshot()
        assert read() == b"1"
        apply(on_disk, Changes({b"a": b"2"}))
        assert read() == b"12"
        on_disk.restore(snapshot)
        apply(on_disk, Changes({b"a": b"3"}))
        assert read() == b"123"
        child.kill()
    on_disk.clear_dead_readers()
    for number in range(200):
        apply(on_disk, Changes({b"a": b"%d" % number}))
    assert file_of(on_disk).stat().st_size < 100 * on_disk.size_bytes


CLEAR_MANY = """
import resource, sys
from pathlib import Path
from raftify_objects.store.lmdb.file import LmdbRecords
from raftify_objects.store.records import Changes, RecordBatch

resource.setrlimit(resource.RLIMIT_AS, (8 << 30, 8 << 30))
records = LmdbRecords(Path(sys.argv[1]))
for start in range(0, 100_000, 1000):
    keys = [b"t%07d" % number for number in range(start, start + 1000)]
    records.append(RecordBatch(keys, [bytes(900)] * 1000))
data = int(Path("/proc/self/statm").read_text().split()[5]) * resource.getpagesize()
resource.setrlimit(resource.RLIMIT_DATA, (data + (10 << 20), data + (10 << 20)))
records.write(Changes({}, [(b"t0000001", b"u")]))
while records.has_pending_ranges:
    records.free()
"""


@pytest.mark.slow
@pytest.mark.real
@pytest.mark.skipif(sys.platform != "linux", reason="uses /proc")
def test_deleting_100_mb_needs_little_memory_and_address_space(tmp_path: Path) -> None:
    subprocess.run([sys.executable, "-c", CLEAR_MANY, tmp_path / "file"], check=True)
    with closing(LmdbRecords(tmp_path / "file")) as records:
        assert [*contents(records.reader())] == [b"t0000000"]
