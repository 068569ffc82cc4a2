"""WatchHub: passes the events of one member's store to its watches."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Final, Protocol

from raftify.coordination.store.callers import MemberCaller
from raftify.coordination.store.key_values import KeyValueStore
from raftify.coordination.store.operations import ALL, EventPage, KeyEvent, RevisionCompacted
from raftify.coordination.store.range_tree import (
    KeyRange,
    RangeTree,
    matches,
    with_range,
    without_range,
)
from raftify.errors import DeadlineExceeded, NodeStopped, NoLeader, Overloaded

#: A watch with more waiting pages of events reads the following ones from the history.
_MAX_PAGES: Final = 8
#: Limits for one iteration of the event loop: events passed to watches, and reads of the history.
_MAX_DELIVERIES: Final = 500
_MAX_READS: Final = 8
#: Seconds until a read is repeated, for example after a long snapshot.
_RETRY_INTERVAL: Final = 0.1


class EventStream(Protocol):
    async def next(self) -> list[KeyEvent]:
        """Wait for the next events, of one or more complete revisions. Cancelling loses none.

        Raises:
            RevisionCompacted: the next events were deleted.
            NodeStopped: the member or the connection was closed.
        """
        ...


class EventSource(Protocol):
    def watch(self, key: bytes, end: bytes, start: int) -> AbstractContextManager[EventStream]:
        """Watch a range of keys from the revision `start` on, which can be in the future."""
        ...


class WatchHub:
    """Implements `EventSource`. A write costs nothing for watches of other keys.

    `run` reads all events once, and finds their watches in an interval tree. A watch that
    is behind reads the history itself.
    """

    def __init__(self, node: MemberCaller) -> None:
        self._node = node.stale()
        #: The events up to this revision were passed to all current watches.
        self.revision = 0
        self.is_closed = False
        #: The last revision of the page that `_dispatch` has started last.
        self._page_revision = 0
        #: The watches that are not behind. `_tree` has the same ranges.
        self._current: dict[KeyRange, dict[LocalWatch, None]] = {}
        self._tree: RangeTree | None = None
        self.history_reads = asyncio.Semaphore(_MAX_READS)
        self._has_watches = asyncio.Event()

    @contextmanager
    def watch(self, key: bytes, end: bytes, start: int) -> Iterator[LocalWatch]:
        watch = LocalWatch(self, key, end, start)
        try:
            yield watch
        finally:
            self._remove(watch)

    async def run(self) -> None:
        """Pass events on until cancelled, or until the node stops."""
        try:
            while await self._has_watches.wait():
                start = self.revision + 1
                try:
                    page, index = await self.read(b"", ALL, start, is_new=False)
                except RevisionCompacted:
                    self._remove_all()
                    continue
                if start == self.revision + 1:  # otherwise all watches were replaced meanwhile
                    await self._dispatch(page)
                    if not page.has_more:
                        await self._node.wait_for_change(after=index)
        except NodeStopped:
            return
        finally:
            self.is_closed = True
            self._remove_all()

    async def read(
        self, key: bytes, end: bytes, start: int, *, is_new: bool
    ) -> tuple[EventPage, int]:
        """Return the result of `KeyValueStore.events`, and the log index of that state."""

        def read(store: KeyValueStore) -> tuple[EventPage, int]:
            return store.events(
                key, end, start, is_new=is_new
            ), self._node.raft.state_machine().last_index

        while not self.is_closed:
            try:
                return await self._node.read(read)
            except (DeadlineExceeded, NoLeader, Overloaded):
                await asyncio.sleep(_RETRY_INTERVAL)
        raise NodeStopped("the node is stopping")

    def add(self, watch: LocalWatch, revision: int) -> None:
        """Add a watch that has read the store at `revision`, unless it lacks passed events."""
        if self.is_closed or revision < max(self.revision, self._page_revision):
            return
        if not self._current:
            self.revision = revision
        if watch.keys not in self._current:
            self._tree = with_range(self._tree, watch.keys)
        self._current.setdefault(watch.keys, {})[watch] = None
        watch.is_current = True
        self._has_watches.set()

    async def _dispatch(self, page: EventPage) -> None:
        """Pass a page on. A watch that is added meanwhile has read these events itself."""
        self._page_revision, deliveries = page.revision, 0
        keys = [event.current.key for event in page.events]
        positions = sorted(range(len(keys)), key=keys.__getitem__)
        for key_range, span in matches(self._tree, sorted(keys)):
            events: list[KeyEvent] = []
            for watch in [*self._current.get(key_range, ())]:
                events = events or [page.events[i] for i in sorted(positions[span])]
                watch.deliver(events)
                if len(watch.pages) >= _MAX_PAGES:
                    self._remove(watch)
                if (deliveries := deliveries + len(events)) >= _MAX_DELIVERIES:
                    deliveries = 0
                    await asyncio.sleep(0)
        self.revision = max(self.revision, page.revision)

    def _remove(self, watch: LocalWatch) -> None:
        if not watch.is_current:
            return
        watch.is_current, watch.start = False, max(watch.start, self.revision + 1)
        watch.changed.set()
        del self._current[watch.keys][watch]
        if not self._current[watch.keys]:
            del self._current[watch.keys]
            self._tree = without_range(self._tree, watch.keys)
        if not self._current:
            self._has_watches.clear()

    def _remove_all(self) -> None:
        self._tree = None  # faster than the removal of each range
        for watch in [watch for watches in self._current.values() for watch in watches]:
            self._remove(watch)


class LocalWatch:
    """Implements `EventStream`. It needs the events from `start` on that are not in `pages`."""

    def __init__(self, hub: WatchHub, key: bytes, end: bytes, start: int) -> None:
        self._hub = hub
        self._is_new = True
        self.keys = (key, end)
        self.start = start
        self.is_current = False
        self.pages: list[list[KeyEvent]] = []
        self.changed = asyncio.Event()

    @property
    def is_idle(self) -> bool:
        """True if `next` has returned all events up to `WatchHub.revision`."""
        return self.is_current and not self.pages

    def deliver(self, events: list[KeyEvent]) -> None:
        """Add the next events of the range. Other watches share the list."""
        if events[0].current.mod_revision < self.start:
            events = [event for event in events if event.current.mod_revision >= self.start]
        if events:
            self.pages.append(events)
            self.start = events[-1].current.mod_revision + 1
            self.changed.set()

    async def next(self) -> list[KeyEvent]:
        while not self.pages:
            if self.is_current:
                self.changed.clear()
                await self.changed.wait()
                continue
            async with self._hub.history_reads:
                await asyncio.sleep(0)  # a local read need not yield
                page, _ = await self._hub.read(*self.keys, self.start, is_new=self._is_new)
            self._is_new, self.start = False, max(self.start, page.revision + 1)
            if page.events:
                self.pages.append(page.events)
            if not page.has_more:
                self._hub.add(self, page.revision)
        return self.pages.pop(0).copy()
