"""The measurement of space for the storage quota."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from raftify.settings.config import Config
from raftify.storage import LmdbStorage, WriteBatch
from tests.cli.log_directories import OpenStorage, create_in_sqlite
from tests.storage.making import IDENTITY, MEMBERS, make_entries, make_snapshot

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("create", [LmdbStorage.create, create_in_sqlite])
def test_the_space_of_compacted_entries_can_be_used_again(
    tmp_path: Path, create: OpenStorage
) -> None:
    with closing(create(tmp_path, Config(lmdb_map_size=4 << 20))) as storage:
        storage.initialize(IDENTITY, MEMBERS)
        measure = storage.space_check()
        assert measure is not None
        storage.write(WriteBatch(entries=make_entries(2, 22, size=100_000)))
        assert 2_000_000 < measure().log_bytes < 4_000_000 < measure().disk_free_bytes
        storage.save_snapshot(make_snapshot(storage, 21))
        storage.compact(22)
        storage.reclaim_space()
        assert measure().log_bytes < 50_000
        assert (measure().reusable_bytes > 2_000_000) == isinstance(storage, LmdbStorage)
        # LMDB needs consecutive pages. Neither the free ones nor the rest of the map are enough.
        storage.write(WriteBatch(entries=make_entries(22, 23, size=3_000_000)))
