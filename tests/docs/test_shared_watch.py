"""In the guide for server-sent events and in the booking example, all browsers share one watch."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import aclosing, asynccontextmanager
from types import ModuleType
from typing import Any

import pytest

from examples.booking import web as booking
from examples.booking.theater import SEATS, Theater
from raftify import ChangesLost
from raftify.raft.client.client import MAX_STREAMS_PER_MEMBER
from tests.support.pages import DOCS, SNIPPET
from tests.support.states import Members, SimulatedClient, replicated

#: More than one client can have watches on a cluster of one member.
BROWSERS = MAX_STREAMS_PER_MEMBER + 50


def load_guide() -> Any:
    """Return one module with the code of the page."""
    module = sys.modules["guide_for_events"] = ModuleType("guide_for_events")
    page = (DOCS / "objects/watch.md").read_text(encoding="utf-8")
    for _, code in SNIPPET.findall(page):
        joined = code.replace("from seats import Seats", "")
        exec(compile(joined, "server-sent-events.md", "exec", dont_inherit=True), vars(module))
    return module


guide = load_guide()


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
    assert not guide.browsers
    assert not booking.browsers


@asynccontextmanager
async def guide_running(members: Members) -> AsyncIterator[None]:
    guide.client = WebClient(guide.Seats, members.cluster)
    async with guide.lifespan(None):
        await asyncio.sleep(5)  # the watch has begun
        yield


async def book(seat: str) -> None:
    await guide.book(seat, "ann")


async def next_of(browser: AsyncIterator[Any]) -> object:
    """Return the name of the next event, or else its seats."""
    event = await asyncio.wait_for(anext(browser), 100)
    return event.event or [*event.data]


@replicated(guide.Seats, size=1)
async def test_one_watch_serves_all_browsers(members: Members) -> None:
    async with guide_running(members):
        browsers = [guide.events() for _ in range(BROWSERS)]
        assert [await next_of(each) for each in browsers] == ["reload"] * BROWSERS
        await book("A1")
        await guide.end_show()
        for browser in browsers:
            assert [await next_of(browser), await next_of(browser)] == [["A1"], "reload"]
            await browser.aclose()


@replicated(guide.Seats, size=1)
async def test_a_slow_browser_reloads_and_delays_no_other(
    members: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(guide, "MAX_WAITING_EVENTS", 3)
    async with (
        guide_running(members),
        aclosing(guide.events()) as slow,
        aclosing(guide.events()) as fast,
    ):
        assert await next_of(slow) == await next_of(fast) == "reload"
        for seat in "ABCDE":
            await book(seat)
            assert await next_of(fast) == [seat]
        assert [await next_of(slow), await next_of(slow)] == ["reload", ["E"]]


@replicated(guide.Seats, size=1)
async def test_browsers_learn_of_an_outage_and_reload_after_it(members: Members) -> None:
    async with guide_running(members), aclosing(guide.events()) as browser:
        assert await next_of(browser) == "reload"
        (node,) = await members.roles()
        await node.stop()
        assert await next_of(browser) == "offline"
        async with aclosing(guide.events()) as late:
            assert [await next_of(late), await next_of(late)] == ["reload", "offline"]
        await members.restart(node)
        while (event := await next_of(browser)) == "offline":
            pass
        assert event == "reload"
        await book("A1")
        assert await next_of(browser) == ["A1"]


@replicated(guide.Seats, size=1)
async def test_browsers_reload_after_lost_changes(
    members: Members, caplog: pytest.LogCaptureFixture
) -> None:
    async with guide_running(members), aclosing(guide.events()) as browser:
        assert await next_of(browser) == "reload"
        (node,) = await members.roles()
        members.cluster.network.isolate(node.name)
        await members.call(node, guide.Seats.book, "A1", "ann")
        await node.call(lambda raft: raft.make_snapshot())
        await members.restart(node)
        members.cluster.network.heal()
        assert [await next_of(browser), await next_of(browser)] == ["offline", "reload"]
        assert ChangesLost in [each.exc_info[0] for each in caplog.records if each.exc_info]


@replicated(Theater, size=1)
async def test_the_example_sends_all_seats_and_then_their_changes(members: Members) -> None:
    client: Any = WebClient(Theater, members.cluster)
    booking.theater = client
    async with booking.lifespan(booking.app):
        await asyncio.sleep(5)  # the watch has begun
        browsers: list[Any] = [booking.events() for _ in range(BROWSERS)]
        all_seats = [*range(1, SEATS + 1)]
        assert await asyncio.gather(*map(next_of, browsers)) == [all_seats] * BROWSERS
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
        assert await next_of(browser) == [*range(1, SEATS + 1)]
        await client.call(Theater.reserve, 2, "ann")
        assert await next_of(browser) == [2]
        await browser.aclose()
