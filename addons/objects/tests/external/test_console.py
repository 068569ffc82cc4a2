"""The jobs and the releases in the console, in Chromium."""

from __future__ import annotations

from unittest.mock import AsyncMock

import pytest
from playwright.async_api import expect

from addons.objects.tests.monitoring.test_status import COUNTS, JOBS
from raftify import Config
from raftify.monitoring.console import serve_console
from raftify.peers import Address
from tests.external.operations.browser import open_page
from tests.external.operations.test_console import check_layouts
from tests.support.ports import free_address
from tests.support.reports import report

pytestmark = pytest.mark.real


async def test_the_page_shows_the_jobs_and_the_releases(monkeypatch: pytest.MonkeyPatch) -> None:
    def connect(address: str, _config: Config, **_: object) -> AsyncMock:
        node = AsyncMock()
        node.inspect.return_value = report(int(address[-1]), counts=COUNTS)
        return node

    monkeypatch.setattr("raftify.monitoring.poller.connect", connect)
    address = Address(free_address())
    async with serve_console(address, ["n:1"], Config()), open_page() as page:
        await page.goto(f"http://{address}/")
        lines = [f"Jobs: {JOBS}", "Data: version 1, shape 0000000000000007"]
        await expect(page.locator("#lines p")).to_have_text(lines)
        await expect(page.locator("[data-text=release]")).to_have_text(["release v1 00000000"] * 3)
        await check_layouts(page)
