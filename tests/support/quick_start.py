"""Shortens the seconds for which a real node listens for another cluster at its start."""

from __future__ import annotations

from collections.abc import Iterator

import pytest


@pytest.fixture(scope="module", autouse=True)
def quick_start() -> Iterator[None]:
    """Applies to each test module that imports it."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("raftify.cluster.bootstrap._LISTEN", 0.5)
        patch.setattr("raftify.cluster.bootstrap._LISTEN_BEFORE_LEADING", 0.1)
        yield
