"""In the booking example, all browsers share one watch."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from addons.objects.examples.booking import web as booking
from addons.objects.examples.booking.theater import SEATS, Theater
from addons.objects.tests.support.states import Members, SimulatedClient, replicated
from raftify_objects import ChangesLost
from raftify_objects.host.client_calls import MAX_STREAMS_PER_MEMBER

#: More than one client can have watches on a cluster of one member.
BROWSERS = MAX_STREAMS_PER_MEMBER + 50
ALL_SEATS = [*range(1, SEATS + 1)]


class WebClient(SimulatedClient[Any]):
    """A client for the `with` block of a lifespan."""

    async def __aenter__(self) -> None:
        pass

    async def __aexit__(self, *error: object) -> None:
        await self.client.close()


@pytest.fixture(autouse=True)
def _restore_modules(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(booking, "theater", booking.theater)
    monkeypatch.setattr(booking, "watching", asyncio.Event())
    yield
    assert not booking.browsers


@asynccontextmanager
async def web_server(members: Members) -> AsyncIterator[Any]:
    """Run the example's lifespan, and yield its client."""
    client: Any = WebClient(Theater, members.cluster)
    booking.theater = client
    async with booking.lifespan(booking.app):
        await booking.watching.wait()
        yield client


async def next_of(browser: AsyncIterator[Any]) -> list[int]:
    """Return the seats of the next event."""
    event = await asyncio.wait_for(anext(browser), 100)
    return [*event.data]


@replicated(Theater, size=1)
async def test_a_slow_browser_is_disconnected_and_delays_no_other(
    members: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(booking, "MAX_WAITING_UPDATES", 3)
    async with web_server(members) as client:
        slow: Any = booking.events()
        fast: Any = booking.events()
        assert await next_of(slow) == await next_of(fast) == ALL_SEATS
        for seat, guest in enumerate("ABCDE", 1):
            await client.call(Theater.reserve, seat, guest)
            assert await next_of(fast) == [seat]
        assert [[*event.data] async for event in slow] == [[1], [2], [3]]
        await fast.aclose()


@replicated(Theater, size=1)
async def test_browsers_connect_again_after_lost_changes(
    members: Members, caplog: pytest.LogCaptureFixture
) -> None:
    async with web_server(members) as client:
        browser: Any = booking.events()
        assert await next_of(browser) == ALL_SEATS
        (node,) = await members.roles()
        members.cluster.network.isolate(node.name)
        await members.call(node, Theater.reserve, 1, "ann")
        await node.call(lambda raft: raft.admin.make_snapshot())
        await members.restart(node)
        members.cluster.network.heal()
        assert await anext(browser, None) is None
        assert ChangesLost in [each.exc_info[0] for each in caplog.records if each.exc_info]

        browser = booking.events()
        assert await next_of(browser) == ALL_SEATS
        await client.call(Theater.reserve, 2, "bob")
        assert await next_of(browser) == [2]
        await browser.aclose()


@replicated(Theater, size=1)
async def test_the_example_sends_all_seats_and_then_their_changes(members: Members) -> None:
    async with web_server(members) as client:
        browsers: list[Any] = [booking.events() for _ in range(BROWSERS)]
        assert await asyncio.gather(*map(next_of, browsers)) == [ALL_SEATS] * BROWSERS
        await client.call(Theater.reserve, 2, "ann")
        assert [await next_of(each) for each in browsers] == [[2]] * BROWSERS
        (node,) = await members.roles()
        await node.stop()
        for browser in browsers:  # the page shows that it has no connection
            assert await anext(browser, None) is None
        assert await anext(booking.events(), None) is None


@replicated(Theater, size=1)
async def test_the_example_keeps_a_browser_that_connects_before_its_watch(
    members: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    client: Any = WebClient(Theater, members.cluster)
    watch = client.watch

    async def slow_watch(*arguments: object, **options: object) -> object:
        await asyncio.sleep(2)
        return await watch(*arguments, **options)

    monkeypatch.setattr(client, "watch", slow_watch)
    booking.theater = client
    async with booking.lifespan(booking.app):
        browser: Any = booking.events()
        assert await next_of(browser) == ALL_SEATS
        await client.call(Theater.reserve, 2, "ann")
        assert await next_of(browser) == [2]
        await browser.aclose()
