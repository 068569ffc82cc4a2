"""The server of the console, without a browser."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from unittest.mock import AsyncMock, Mock

import pytest
from aiohttp import ClientSession, WSMsgType, WSServerHandshakeError

from raftify import Config
from raftify.monitoring.console import serve_console
from raftify.settings.peers import Address
from tests.support.ports import free_address
from tests.support.reports import event, report

pytestmark = pytest.mark.real


@pytest.fixture
def node(monkeypatch: pytest.MonkeyPatch) -> AsyncMock:
    """Answers at all addresses. `closed` receives an item for each closed connection."""
    node = AsyncMock(closed=asyncio.Queue())
    node.inspect.return_value = report(1, membership={"peers": {1: {"address": "n:1"}}})
    node.close.side_effect = lambda: node.closed.put_nowait(None)
    node.connect = Mock(return_value=node)
    monkeypatch.setattr("raftify.monitoring.poller.connect", node.connect)
    return node


@pytest.fixture
async def http(node: AsyncMock) -> AsyncIterator[ClientSession]:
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


@pytest.mark.slow
async def test_pages_share_one_poller_that_stops_with_the_last(
    http: ClientSession, node: AsyncMock
) -> None:
    await node.closed.get()  # the poll at the start
    for connections in (2, 3):
        pages = [await http.ws_connect("/live") for _ in range(32)]
        with pytest.raises(WSServerHandshakeError, match="503"):
            await http.ws_connect("/live")
        for page in pages:
            assert (await page.receive_json())["status"]["healthy"]
            await page.close()
        await node.closed.get()
        assert node.connect.call_count == connections


async def test_the_console_learns_the_members_without_a_page(
    node: AsyncMock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftify.monitoring.console._IDLE_INTERVAL", 0.01)
    async with serve_console(Address(free_address()), ["n:1"], Config()):
        await node.closed.get()
        node.inspect.return_value = report(1)
        while "n:3" not in [call.args[0] for call in node.connect.call_args_list]:
            await node.closed.get()


@pytest.mark.slow
async def test_a_page_that_answers_pings_stays_open(
    http: ClientSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftify.monitoring.console._HEARTBEAT", 0.5)
    async with http.ws_connect("/live", autoping=False) as page:
        for _ in range(2):
            while (message := await page.receive()).type is WSMsgType.TEXT:
                pass
            assert message.type is WSMsgType.PING
            await page.pong()


async def test_the_page_gets_no_exception_of_the_state_machine(
    http: ClientSession, node: AsyncMock
) -> None:
    await node.closed.get()
    problem = event("state machine", 1, "KeyError: 'secret'")
    node.inspect.return_value = report(1, problems=[problem])
    async with http.ws_connect("/live") as page:
        message = await page.receive_str()
    assert "secret" not in message
    assert "the state machine of n:1 (node 1) has failed" in message


async def test_the_page_gets_no_text_of_an_unknown_kind(
    http: ClientSession, node: AsyncMock
) -> None:
    await node.closed.get()
    node.inspect.return_value = report(1, problems=[event("novelty", 1, "the key 'secret'")])
    async with http.ws_connect("/live") as page:
        message = await page.receive_str()
    assert ("secret" in message, "of the kind `novelty`" in message) == (False, True)
