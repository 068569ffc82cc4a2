"""Runs in the blocks and in the tail file."""

import pytest

from raftify.core.runs import singles
from raftify.core.types import HardState
from raftify.errors import StorageCorrupted
from raftify.storage import LmdbStorage, LogReader, WriteBatch
from raftify.storage.records import format as schema
from tests.storage.making import IDENTITY, MEMBERS, as_runs, make_entries, make_snapshot


@pytest.mark.parametrize("reopens", [False, True], ids=["tail", "blocks"])
def test_a_conflict_and_a_compaction_can_be_inside_a_run(tmp_path, reopens):
    storage = LmdbStorage.create(tmp_path)
    storage.initialize(IDENTITY, MEMBERS)
    storage.write(WriteBatch(entries=make_entries(2, 3)))
    storage.write(WriteBatch(entries=as_runs(make_entries(3, 23), 10)))
    if reopens:
        storage.close()
        storage = LmdbStorage.create(tmp_path)
    storage.write(WriteBatch(entries=make_entries(17, 19, term=2), hard_state=HardState(2, 1, 9)))
    storage.save_snapshot(make_snapshot(storage, 8, 1))
    storage.compact(7)
    expected = [*make_entries(7, 17), *make_entries(17, 19, term=2)]
    assert singles(storage.entries(7, 19)) == expected
    assert [storage.term(index) for index in (6, 16, 17)] == [1, 1, 2]
    storage.close()
    with LogReader.open(tmp_path) as reader:
        assert list(reader.entries()) == expected
        assert list(reader.verify()) == []


def test_a_run_stays_in_one_block():
    entries = make_entries(2, 14, size=schema.MAX_BLOCK_BYTES // 3)
    packed = schema.pack_blocks(2, schema.block_items(as_runs(entries, 4)), 0)
    blocks = [schema.unpack_block(schema.unpack_key(key, ""), value, "") for key, value in packed]
    assert [block.first_index for block in blocks] == [2, 6, 10]
    assert [each for block in blocks for each in singles(block.entries(0, 99, ""))] == entries


@pytest.mark.parametrize("further", [[], [b""], [b"", b"", b""], [b"", b"other"]])
def test_a_run_must_agree_with_its_place_in_the_block(further):
    run, *_ = schema.block_items(as_runs(make_entries(2, 5), 3))
    with pytest.raises(StorageCorrupted):
        schema.EntryBlock(2, [run, *further]).entries(2, 99, "")
