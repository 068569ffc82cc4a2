"""A large deleted range takes effect at once, and its records are freed in steps.

`python -m addons.objects.tests.store.test_ranges 300` runs the model test with 300 seeds.
"""

from __future__ import annotations

import asyncio
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

import pytest

from addons.objects.tests.support.replicas import (
    all_items,
    apply,
    contents,
    file_of,
    flip_bit,
    free_in_small_steps,
    write,
)
from raftify.errors import StorageCorrupted, StorageFull
from raftify.testing.simulation import SimulatedCluster
from raftify_objects.store.lmdb import file as lmdb_file
from raftify_objects.store.lmdb.file import LmdbRecords
from raftify_objects.store.lmdb.reader import LmdbReader
from raftify_objects.store.records import END, MAX_KEY_BYTES, Changes, StoreReader
from raftify_objects.store.replica import Replica
from tests.support.simulation import simulated
from tests.support.storage.lmdb_layout import Layout
from tests.support.storage.small_disk import small_disk

CLEAR = Changes({}, [(b"t", b"u")])


def numbered(numbers: range, value: bytes = b"old") -> Changes:
    return Changes({b"t%07d" % number: value for number in numbers})


def stored_records(records: object) -> int:
    """Return the number of records in the file, also dead ones, without the summary."""
    assert isinstance(records, LmdbRecords)
    return records._stat["entries"] - 1


def clean_up(replica: Replica) -> None:
    while replica.needs_clean_up:
        replica.clean_up()


@pytest.fixture
def replica(tmp_path: Path) -> Iterator[Replica]:
    """A replica with a table of 5,000 records."""
    replica = Replica(tmp_path)
    replica.reset()
    apply(replica, numbered(range(5000)))
    yield replica
    replica.close(None)


# -- the model ------------------------------------------------------------------------------


class ModelRun:
    """Random writes, ranges, steps and reopenings of a file, compared with a dict."""

    def __init__(self, seed: int, path: Path) -> None:
        self.random = Random(seed)
        self.records = LmdbRecords(path)
        self.model: dict[bytes, bytes] = {}
        #: An earlier reader, and the records that it must still see.
        self.view = self.records.reader(), self.model
        self.counts = Counter[str]()

    def key(self) -> bytes:
        key = b"%03d" % self.random.randrange(150)
        if self.random.random() < 0.015:
            return key.ljust(MAX_KEY_BYTES, b"x")
        return key

    def bounds(self) -> tuple[bytes, bytes]:
        low, high = self.key(), self.key()
        return self.random.choice([(low, high), (low, high), (b"", high), (low, END), (b"0", b"2")])

    def write(self) -> None:
        random = self.random
        changes = []
        for _ in range(random.randint(1, 3)):
            keys = [self.key() for _ in range(random.choice([0, 1, 3, 60]))]
            values = [None, b"", random.randbytes(4), random.randbytes(300)]
            ranges = [self.bounds() for _ in range(random.choice([0, 0, 0, 1, 2]))]
            changes.append(Changes({key: random.choice(values) for key in keys}, ranges))
        self.records.write(*changes)
        for change in changes:
            for low, high in change.ranges:
                self.model = {k: v for k, v in self.model.items() if not low <= k < high}
            self.model = {k: v for k, v in (self.model | change.records).items() if v is not None}

    def step(self) -> None:
        chance = self.random.random()
        if chance < 0.5:
            self.write()
        elif chance < 0.9:
            self.records.free()
        else:
            self.counts["reopened while pending"] += self.records.has_pending_ranges
            self.records.close()
            self.records = LmdbRecords(self.records.path, self.records.summary)
            self.records.check()
            self.view = self.records.reader(), self.model
        self.counts["pending" if self.records.has_pending_ranges else "not pending"] += 1
        with closing(self.view[0]):
            self.compare(*self.view)
        self.view = self.records.reader(), self.model

    def compare(self, reader: StoreReader, model: dict[bytes, bytes]) -> None:
        assert all_items(reader) == sorted(model.items())  # it also verifies the sum
        low, high = self.bounds()
        expected = sorted(item for item in model.items() if low <= item[0] < high)
        assert [*reader.scan(low, high)] == expected
        assert [*reader.scan(low, high, reverse=True)] == expected[::-1]
        for key in [*model, *(self.key() for _ in range(10))]:
            assert reader.get(key) == model.get(key)


def run_model(seed: int, directory: Path) -> Counter[str]:
    run = ModelRun(seed, directory / f"{seed}.mdb")
    with pytest.MonkeyPatch.context() as patch:
        free_in_small_steps(patch, records=run.random.choice([1, 4, 12]))
        # Without the steps of the writes, more ranges are pending at the same time.
        patch.setattr(lmdb_file, "_FREED_PER_WRITTEN", run.random.choice([0, 0, 2]))
        try:
            for _ in range(80):
                run.step()
        except StorageCorrupted as error:
            pytest.fail(f"seed {seed}: the file has lost or kept a record: {error}")
    with closing(run.records):
        while run.records.has_pending_ranges:
            run.records.free()
        run.compare(run.records.reader(), run.model)
        assert stored_records(run.records) == len(run.model)
    return run.counts


def test_the_file_behaves_like_a_dict_at_each_step(tmp_path: Path) -> None:
    counts = sum((run_model(seed, tmp_path) for seed in range(4)), Counter[str]())
    for case in ("pending", "not pending", "reopened while pending"):
        assert counts[case] > 10, case


# -- the amount of work ---------------------------------------------------------------------


def test_no_write_or_step_frees_a_whole_table(replica: Replica) -> None:
    """The second round deletes the records that were written while the first one was pending."""
    full_bytes = replica.size_bytes
    for changes in ([CLEAR], [CLEAR, numbered(range(5000)), CLEAR]):
        before = stored_records(replica.records)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(lmdb_file, "_FREED_PER_WRITTEN", 0)
            apply(replica, *changes)
        written = sum(len(change.records) for change in changes)
        assert before + written - stored_records(replica.records) < 1100
        assert contents(replica.reader()) == {}
    while replica.needs_clean_up:
        before = stored_records(replica.records)
        replica.clean_up()
        assert before - stored_records(replica.records) < 1100
    assert stored_records(replica.records) == 1  # the head
    assert replica.size_bytes < full_bytes / 5


def test_the_longest_keys_do_not_divide_a_pending_range(replica: Replica) -> None:
    """Each write and each reader would have to pass all parts."""
    longest = {key.ljust(MAX_KEY_BYTES, b"x"): b"" for key in numbered(range(4990, 5000)).records}
    apply(replica, CLEAR, Changes({**longest}))
    with closing(replica.reader()) as reader:
        assert isinstance(reader, LmdbReader)
        assert reader._pending is not None
        assert (len(reader._pending.dead), len(reader._pending.redirects)) == (1, 1)
    clean_up(replica)
    assert contents(replica.reader()) == longest


def test_a_small_range_leaves_no_work(replica: Replica) -> None:
    apply(replica, Changes({}, [(b"t0000100", b"t0000400")]))
    assert not replica.needs_clean_up


def test_a_scan_reads_no_dead_records(replica: Replica) -> None:
    """A scan verifies each record that it reads, so it would find this damage."""
    apply(replica, CLEAR, numbered(range(4000, 4001), b"new"))
    flip_bit(file_of(replica), b"t0002000old")
    with closing(replica.reader()) as reader:
        for reverse in (False, True):
            assert [*reader.scan(b"t", b"u", reverse=reverse)] == [(b"t0004000", b"new")]


def test_writes_alone_free_more_than_they_add(replica: Replica) -> None:
    for start in range(0, 5000, 500):
        ranges = [] if start else CLEAR.ranges
        apply(replica, Changes(numbered(range(start, start + 500), b"new").records, ranges))
        assert stored_records(replica.records) < 5500
    assert not replica.needs_clean_up
    assert contents(replica.reader()) == numbered(range(5000), b"new").records


def test_records_in_memory_are_also_released_in_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftify_objects.store.memory._STEP_PAGES", 2)
    replica = Replica(None)
    apply(replica, numbered(range(1000)))
    apply(replica, CLEAR)
    assert replica.needs_clean_up
    assert contents(replica.reader()) == {}
    clean_up(replica)


def test_snapshots_and_digests_do_not_depend_on_the_step(replica: Replica) -> None:
    in_memory = Replica.decode(replica.snapshot())
    for each in (replica, in_memory):
        apply(each, CLEAR, numbered(range(0, 5000, 100), b"new"))
    assert replica.needs_clean_up
    while replica.needs_clean_up:
        assert replica.snapshot() == in_memory.snapshot()
        assert replica.start_digest()() == in_memory.start_digest()()
        replica.clean_up()


# -- damage and a full disk -----------------------------------------------------------------


def test_a_move_gives_no_damaged_value_a_valid_checksum(replica: Replica) -> None:
    apply(replica, CLEAR, numbered(range(10), b"new"), numbered(range(5, 6), b"the value"))
    flip_bit(file_of(replica), b"the value")
    with pytest.raises(StorageCorrupted, match="wrong checksum"):
        clean_up(replica)
    assert not replica.is_usable


def test_a_damaged_key_brings_no_record_into_a_dead_range(replica: Replica) -> None:
    apply(replica, Changes({b"u": b"the value"}))
    apply(replica, CLEAR)
    file = file_of(replica)
    with file.open("r+b") as opened:
        opened.write(file.read_bytes().replace(b"uthe value", b"tthe value"))
    with pytest.raises(StorageCorrupted):
        clean_up(replica)


def test_damaged_pending_ranges_show_no_dead_record(replica: Replica) -> None:
    apply(replica, Changes({}, [(b"t", b"the end")]))
    flip_bit(file_of(replica), b"the end")
    with pytest.raises(StorageCorrupted):
        replica.reader()


def test_no_snapshot_has_an_old_copy_of_a_page_while_a_range_is_pending(replica: Replica) -> None:
    apply(replica, Changes({}, [(b"t", b"t0003000")]))
    old_leaf = Layout(file_of(replica)).children()[-1][1]
    with closing(replica.reader()):  # LMDB keeps the old page for it
        apply(replica, numbered(range(4999, 5000), b"new"))
        layout = Layout(file_of(replica))
        layout.set(layout.children()[-1][0], old_leaf, size=4)
    assert replica.needs_clean_up
    with pytest.raises(StorageCorrupted, match="have old values"):
        replica.snapshot()


@pytest.mark.real
def test_the_steps_free_space_on_a_full_disk(tmp_path: Path) -> None:
    with small_disk(tmp_path / "small", 8) as disk, closing(LmdbRecords(disk / "file")) as records:
        records.write(numbered(range(20_000), bytes(100)))
        for _ in range(3):  # as in each used file, LMDB now has a few free pages
            records.write(numbered(range(0, 20_000, 4000), bytes(100)))
        new = numbered(range(500), bytes(200))
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(lmdb_file, "_FREED_PER_WRITTEN", 0)
            records.write(CLEAR, new)  # the first steps have no space to move these records
        with suppress(OSError), (disk / "ballast").open("wb", buffering=0) as file:
            while True:
                file.write(bytes(4096))
        more = numbered(range(500, 5000), bytes(100))
        with pytest.raises(StorageFull):
            records.write(more)
        for _ in range(50):
            with suppress(StorageFull):
                records.free()
        assert not records.has_pending_ranges
        records.write(more)
        assert contents(records.reader()) == new.records | more.records


# -- in a cluster ---------------------------------------------------------------------------


@simulated(0)
async def test_idle_members_free_the_records_also_after_a_stop_or_a_crash(
    cluster: SimulatedCluster[Replica], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    free_in_small_steps(monkeypatch, records=20)
    monkeypatch.setattr(lmdb_file, "_FREED_PER_WRITTEN", 0)
    directories = (tmp_path / str(number) for number in (1, 2, 3))
    cluster.make_machine = lambda: Replica(next(directories))
    nodes = await cluster.start(3)
    leader = await cluster.leader()
    follower = next(node for node in nodes if node is not leader)
    new = numbered(range(0, 500, 10), b"new")
    with monkeypatch.context() as patch:
        patch.setattr(Replica, "needs_clean_up", False)
        for changes in (numbered(range(500)), CLEAR, new):
            await leader.call(partial(write, changes=changes))
        await cluster.wait_applied()
        assert all(stored_records(node.machine.records) > 500 for node in nodes)
        sealed = file_of(follower.machine)
        await follower.stop()
        leader.crash()
    for node in (follower, leader):
        cluster.make_machine = partial(Replica, tmp_path / str(node.id))
        node.start()
        await asyncio.sleep(5)  # virtual time
    assert file_of(follower.machine) == sealed
    for node in nodes:
        assert not node.machine.records.has_pending_ranges
        assert stored_records(node.machine.records) == len(new.records) + 1  # 1 is the head
        assert contents(node.machine.reader()) == new.records
        assert node.machine.size_bytes == node.machine.records.size_bytes


@simulated(0)
async def test_the_steps_continue_while_an_entry_waits_for_space(
    cluster: SimulatedCluster[Replica], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    free_in_small_steps(monkeypatch, records=20)
    cluster.make_machine = partial(Replica, tmp_path)
    [node] = await cluster.start(1)
    records = node.machine.records
    real_write, real_free = records.write, records.free

    def write_if_freed(*changes: Changes) -> None:
        if records.has_pending_ranges:
            raise StorageFull("a test")
        real_write(*changes)

    def free_during_the_wait() -> None:
        if not node.machine.lack_of_space:
            raise StorageFull("a test")
        real_free()

    monkeypatch.setattr(records, "write", write_if_freed)
    monkeypatch.setattr(records, "free", free_during_the_wait)
    for changes in (numbered(range(500)), CLEAR, numbered(range(1), b"new")):
        await node.call(partial(write, changes=changes))
    assert contents(node.machine.reader()) == {b"t0000000": b"new"}


if __name__ == "__main__":
    for each_seed in range(int(sys.argv[1])):
        with TemporaryDirectory() as scratch:
            run_model(each_seed, Path(scratch))


def test_a_table_that_is_filled_again_in_order_is_written_once(
    replica: Replica, monkeypatch: pytest.MonkeyPatch
) -> None:
    moved = []
    move_back = lmdb_file._Writer.move_back

    def counting(writer: lmdb_file._Writer) -> None:
        move_back(writer)
        moved.append(writer.moved_bytes)

    monkeypatch.setattr(lmdb_file._Writer, "move_back", counting)
    apply(replica, CLEAR)
    for start in range(0, 5000, 1000):
        apply(replica, numbered(range(start, start + 1000), b"new"))
    assert moved
    assert not any(moved)


def test_a_missing_key_hides_no_later_record(replica: Replica) -> None:
    """A reader remembers the gap in which its last lookup has ended."""
    apply(replica, CLEAR, numbered(range(0, 100, 10), b"new"))
    clean_up(replica)
    keys = [*numbered(range(110)).records]
    with closing(replica.reader()) as reader:
        for order in (keys, keys[::-1]):
            assert {key for key in order if reader.get(key)} == {*keys[:100:10]}
