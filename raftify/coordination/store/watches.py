"""WatchHub: passes the events of one member's store to its watches."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Final, NamedTuple, Protocol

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
#: A page ends with the revision that exceeds 1 MiB.
_MAX_PAGES: Final = 8
#: The limit for the pages of all watches. An event counts as a reference while the history has
#: it, and afterwards with its key, its values and its objects.
_MAX_BUFFER_BYTES: Final = 64 << 20
_REFERENCE_BYTES: Final = 8
_EVENT_BYTES: Final = 500
#: Seconds between two checks whether the history still has the events in the pages.
_CHECK_INTERVAL: Final = 0.1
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

    async def reach(self, revision: int) -> None:
        """Wait until the member of the watches has `revision`, which a read has just returned."""
        ...


class _Page(NamedTuple):
    """Events of complete revisions. Their keys and values have at most `size` bytes."""

    events: list[KeyEvent]
    size: int

    def memory(self, history_start: int) -> int:
        if self.events[0].current.mod_revision >= history_start:
            return _REFERENCE_BYTES * len(self.events)
        return _EVENT_BYTES * len(self.events) + self.size


class WatchHub:
    """Implements `EventSource`. A write costs nothing for watches of other keys.

    `run` reads all events once, and finds their watches in an interval tree. A watch that
    is behind reads the history itself. Beyond `_MAX_BUFFER_BYTES`, the watches with the largest
    buffers lose them, and are behind.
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
        #: The bytes of each watch that has pages, and their sum. They assume `_history_start`.
        self._buffers: dict[LocalWatch, int] = {}
        self.buffer_bytes = 0
        self._history_start = 0
        self._check: asyncio.TimerHandle | None = None

    @contextmanager
    def watch(self, key: bytes, end: bytes, start: int) -> Iterator[LocalWatch]:
        watch = LocalWatch(self, key, end, start)
        machine = self._node.raft.state_machine()
        machine.watch_count += 1
        try:
            yield watch
        finally:
            machine.watch_count -= 1
            self._evict(watch)

    async def reach(self, revision: int) -> None:
        """Return at once, because a member reads its own store."""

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
            if self._check is not None:
                self._check.cancel()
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
        self._page_revision = page.revision
        deliveries = 0
        keys = [event.current.key for event in page.events]
        positions = sorted(range(len(keys)), key=keys.__getitem__)
        for key_range, span in matches(self._tree, sorted(keys)):
            events: list[KeyEvent] = []
            for watch in [*self._current.get(key_range, ())]:
                if not watch.is_current:  # it was removed during this loop
                    continue
                events = events or [page.events[i] for i in sorted(positions[span])]
                watch.deliver(_Page(events, page.size))
                if len(watch.pages) >= _MAX_PAGES:
                    self._remove(watch)
                if (deliveries := deliveries + len(events)) >= _MAX_DELIVERIES:
                    deliveries = 0
                    await asyncio.sleep(0)
        self.revision = max(self.revision, page.revision)

    def count(self, watch: LocalWatch) -> None:
        """Update the size of a buffer. Only other watches lose theirs, so this one advances."""
        size = sum(page.memory(self._history_start) for page in watch.pages)
        self.buffer_bytes += size - self._buffers.pop(watch, 0)
        if not size:
            return
        if self.buffer_bytes > _MAX_BUFFER_BYTES:
            self._shrink()
        self._buffers[watch] = size
        if self._check is None and not self.is_closed:
            loop = asyncio.get_running_loop()
            self._check = loop.call_later(_CHECK_INTERVAL, self._check_history)

    def _check_history(self) -> None:
        # An old value of this number is harmless, so it needs no call on the machine's thread.
        start = self._node.raft.state_machine().state.history_start
        if start != self._history_start:
            self._history_start = start
            self._buffers = {w: sum(p.memory(start) for p in w.pages) for w in self._buffers}
            self.buffer_bytes = sum(self._buffers.values())
        if self.buffer_bytes > _MAX_BUFFER_BYTES:
            self._shrink()
        later = asyncio.get_running_loop().call_later
        self._check = later(_CHECK_INTERVAL, self._check_history) if self._buffers else None

    def _shrink(self) -> None:
        """Free half of the limit, so that the next sort is not due at once."""
        largest_last = sorted(self._buffers, key=self._buffers.__getitem__)
        while largest_last and self.buffer_bytes > _MAX_BUFFER_BYTES // 2:
            self._evict(largest_last.pop())

    def _evict(self, watch: LocalWatch) -> None:
        self._remove(watch)
        watch.forget_pages()
        self.buffer_bytes -= self._buffers.pop(watch, 0)

    def _remove(self, watch: LocalWatch) -> None:
        if not watch.is_current:
            return
        watch.is_current = False
        watch.start = max(watch.start, self.revision + 1)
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
        self.pages: list[_Page] = []
        #: `drain` has returned a part of the first page.
        self._is_draining = False
        self.changed = asyncio.Event()

    @property
    def is_idle(self) -> bool:
        """True if `next` has returned all events up to `WatchHub.revision`."""
        return self.is_current and not self.pages

    def deliver(self, page: _Page) -> None:
        """Add the next events of the range. Other watches share the list."""
        if page.events[0].current.mod_revision < self.start:
            events = [event for event in page.events if event.current.mod_revision >= self.start]
            page = _Page(events, page.size)
        if page.events:
            self.pages.append(page)
            self.start = page.events[-1].current.mod_revision + 1
            self.changed.set()
            self._hub.count(self)

    def forget_pages(self) -> None:
        """Free the buffer of a watch that is not current. It reads these events again."""
        if self.pages and not self._is_draining:
            self.start = self.pages[0].events[0].current.mod_revision
        self.pages = []

    async def next(self) -> list[KeyEvent]:
        while not self.pages:
            await self.wait()
            await self.fill()
        return [*self.drain()]

    # A reader that can wait for a client uses the steps of `next`. So it holds no events itself.

    async def wait(self) -> None:
        """Wait until the watch has a page or is behind."""
        while self.is_idle:
            self.changed.clear()
            await self.changed.wait()

    async def fill(self) -> None:
        """If the watch is behind and has no page, read a part of the history."""
        if self.pages or self.is_current:
            return
        async with self._hub.history_reads:
            await asyncio.sleep(0)  # a local read need not yield
            page, _ = await self._hub.read(*self.keys, self.start, is_new=self._is_new)
        if page.events:
            self.deliver(_Page(page.events, page.size))
        self._is_new = False
        self.start = max(self.start, page.revision + 1)
        if not page.has_more:
            self._hub.add(self, page.revision)

    def drain(self) -> Iterator[KeyEvent]:
        """Iterate over the first page, if there is one, and remove it.

        Raises:
            RevisionCompacted: the watch has lost its buffer meanwhile. It cannot continue, because
                it would repeat a part of a revision.
        """
        if not self.pages:
            return
        self._is_draining = True
        for position in range(len(self.pages[0].events)):
            if not self.pages:
                raise RevisionCompacted(self.start)
            yield self.pages[0].events[position]
        if not self.pages:
            raise RevisionCompacted(self.start)
        self._is_draining = False
        del self.pages[0]
        self._hub.count(self)
