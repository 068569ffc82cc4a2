"""The example store on RocksDB. Its package has no wheel for the newest CPython."""

from __future__ import annotations

from importlib.util import find_spec
from pathlib import Path

import pytest

from raftify import KeyValueStore

needs_rocksdb = pytest.mark.skipif(find_spec("rocksdict") is None, reason="needs rocksdict")


def open_rocksdb(directory: Path) -> KeyValueStore:
    """A backend that imports its package late, so that the other tests of a file run without it."""
    from examples.rocksdb_store import RocksStore  # noqa: PLC0415

    return RocksStore(directory)
