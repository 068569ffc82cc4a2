"""The server of the console, without a browser."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from unittest.mock import AsyncMock, Mock

import pytest
from aiohttp import ClientSession, WSServerHandshakeError
from msgspec import json

from raftify import Config
from raftify.console.app import serve_console
from raftify.peers import Address
from tests.console.test_status import event, report
from tests.ports import free_address


@pytest.fixture
async def http() -> AsyncIterator[ClientSession]:
    address = Address(free_address())
    async with (
        serve_console(address, ["n:1"], Config(), allowed_hosts=["Ops.example"]),
        ClientSession(f"http://{address}") as session,
    ):
        yield session


async def test_other_web_sites_cannot_read_the_console(http: ClientSession) -> None:
    for host, code in (("evil.example:80", 403), ("ops.example", 200), ("[::1]:80", 200)):
        async with http.get("/", headers={"Host": host}) as response:
            assert response.status == code
    assert "default-src 'none'" in response.headers["Content-Security-Policy"]
    for headers in ({"Origin": "http://evil"}, {"Origin": "http://evil", "Host": "evil"}):
        with pytest.raises(WSServerHandshakeError, match="403"):
            await http.ws_connect("/live", headers=headers)


async def test_pages_share_one_poller_that_stops_with_the_last(
    http: ClientSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    node, closed = AsyncMock(), asyncio.Event()
    node.debug_node.return_value = json.encode(
        report(1, membership={"peers": {1: {"address": "n:1"}}})
    )
    node.close.side_effect = closed.set
    monkeypatch.setattr("raftify.console.poller.connect", connect := Mock(return_value=node))
    for connections in (1, 2):
        pages = [await http.ws_connect("/live") for _ in range(32)]
        with pytest.raises(WSServerHandshakeError, match="503"):
            await http.ws_connect("/live")
        for page in pages:
            assert (await page.receive_json())["status"]["healthy"]
            await page.close()
        await closed.wait()
        closed.clear()
        assert connect.call_count == connections


async def test_the_page_gets_no_exception_of_the_state_machine(
    http: ClientSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    node, problem = AsyncMock(), event("state machine", 1, "KeyError: 'secret'")
    node.debug_node.return_value = json.encode(report(1, problems=[problem]))
    monkeypatch.setattr("raftify.console.poller.connect", Mock(return_value=node))
    async with http.ws_connect("/live") as page:
        message = await page.receive_str()
    assert "secret" not in message
    assert "the state machine of node 1 has failed" in message
