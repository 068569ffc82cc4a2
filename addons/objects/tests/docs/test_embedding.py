"""A process with a `Node` stops as embedding.md describes."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest

from addons.objects.tests.docs.manual import DOCS
from tests.docs.page_programs import check_stop_by_signal


@pytest.mark.real
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
@pytest.mark.parametrize("nodes", [1, 2], ids=["ready", "waiting"])
async def test_signals_stop_the_server(tmp_path: Path, nodes: int, number: signal.Signals) -> None:
    await check_stop_by_signal(DOCS / "guides/embedding.md", tmp_path, nodes, number)
