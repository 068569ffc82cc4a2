from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.support.local_cluster import LocalCluster, LocalNode


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[LocalNode]:
    """The leader of a cluster of one real node."""
    async with LocalCluster(tmp_path) as cluster:
        yield await cluster.bootstrap()
