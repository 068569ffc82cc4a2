"""The format of a store changes only together with the feature level of its cluster."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from raftify.core.types import HardState
from raftify.errors import UnsupportedStorageVersion
from raftify.raft.peers import MAX_FEATURE_LEVEL
from raftify.raft.storage import LmdbStorage, WriteBatch
from raftify.raft.storage.records import format as schema
from tests.raft.storage.making import IDENTITY, MEMBERS, make_entries
from tests.raft.storage.raw import get_raw


def version_of(path: Path) -> int:
    value = get_raw(path, schema.META_DB, schema.FORMAT_KEY)
    return schema.decode_version(schema.unpack_record(schema.FORMAT_KEY, value, path))


def test_the_format_version_follows_the_feature_level(tmp_path: Path) -> None:
    storage = LmdbStorage.create(tmp_path)
    storage.initialize(IDENTITY, replace(MEMBERS, feature_level=0))
    storage.write(WriteBatch(entries=make_entries(2, 20), hard_state=HardState(1, 1, 15)))
    storage.write(WriteBatch(membership=replace(MEMBERS, index=3, feature_level=0)))
    storage.close()
    assert version_of(tmp_path) == 2  # release 0.1.0 can open it

    for level in (MAX_FEATURE_LEVEL, MAX_FEATURE_LEVEL + 1):
        storage = LmdbStorage.create(tmp_path)
        storage.write(WriteBatch(membership=replace(MEMBERS, feature_level=level)))
        storage.close()
        assert version_of(tmp_path) == 2 + level
    with pytest.raises(UnsupportedStorageVersion, match="Install the newer version again"):
        LmdbStorage.create(tmp_path)


def test_recovery_keeps_the_feature_level(tmp_path: Path) -> None:
    """The log can contain entries that need it."""
    storage = LmdbStorage.create(tmp_path)
    storage.initialize(IDENTITY, replace(MEMBERS, feature_level=MAX_FEATURE_LEVEL))
    storage.recover()
    assert storage.membership().feature_level == MAX_FEATURE_LEVEL
    storage.close()
    assert version_of(tmp_path) == 2 + MAX_FEATURE_LEVEL
