"""The format of a store changes only together with the feature level of its cluster."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from raftify.errors import StorageError
from raftify.settings.peers import MAX_FEATURE_LEVEL
from raftify.storage import LmdbStorage, WriteBatch
from raftify.storage.records import format as schema
from tests.storage.making import IDENTITY, MEMBERS
from tests.storage.raw import get_raw

NEWER = replace(MEMBERS, feature_level=MAX_FEATURE_LEVEL + 1)


def version_of(path: Path) -> int:
    value = get_raw(path, schema.META_DB, schema.FORMAT_KEY)
    return schema.decode_version(schema.unpack_record(schema.FORMAT_KEY, value, path))


def test_the_format_version_follows_the_feature_level(tmp_path: Path) -> None:
    storage = LmdbStorage.create(tmp_path)
    storage.initialize(IDENTITY, MEMBERS)
    storage.close()
    assert version_of(tmp_path) == MAX_FEATURE_LEVEL

    storage = LmdbStorage.create(tmp_path)
    storage.write(WriteBatch(membership=NEWER))
    storage.close()
    assert version_of(tmp_path) == NEWER.feature_level
    with pytest.raises(StorageError, match="Install the newer version again"):
        LmdbStorage.create(tmp_path)


def test_recovery_keeps_the_feature_level(tmp_path: Path) -> None:
    """The log can contain entries that need it."""
    storage = LmdbStorage.create(tmp_path)
    storage.initialize(IDENTITY, NEWER)
    storage.recover()
    assert storage.membership().feature_level == NEWER.feature_level
    storage.close()
    assert version_of(tmp_path) == NEWER.feature_level
