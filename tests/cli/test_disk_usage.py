"""The file sizes in `raftify-cli describe metadata`."""

from __future__ import annotations

import os
from types import SimpleNamespace
from typing import cast

import pytest

from raftify.cli import describe_directory


@pytest.mark.parametrize(
    ("status", "size"),
    [(SimpleNamespace(st_size=1234), 1234), (SimpleNamespace(st_size=1 << 40, st_blocks=8), 4096)],
    ids=["windows", "sparse"],
)
def test_size_on_disk(status: SimpleNamespace, size: int) -> None:
    """Windows has no `st_blocks`. The length of a sparse file exceeds its disk space."""
    assert describe_directory._size_on_disk(cast("os.stat_result", status)) == size
