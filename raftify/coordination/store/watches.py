"""WatchHub: passes the events of one member's store to its watches.

A member can have thousands of watches. A write must not cost time for each watch of other keys, and
a slow reader must neither fill the memory nor miss events. So a watch is in one of two states:

- A watch that is *behind* reads the store's history itself, one *page* (the events of some complete
  revisions) at a time, when its reader asks for events. Each watch begins in this state.
- A watch that has reached the end of the history is *current*. The task `WatchHub.run` reads each
  new page once for all of them, and finds their ranges in an interval tree. It appends the events
  to the buffer of each matching watch.

Example: the store is at revision 100, and a watch begins at revision 90. It reads the revisions 90
to 100 from the history, and becomes current. Then its client stops reading. After eight pages,
which end at revision 140, the hub stops passing events to the watch, which is then behind. When the
client continues, it gets these pages, and then the watch reads from revision 141 on. If the history
no longer has that revision, the watch raises RevisionCompacted.

Buffers share their events with the history, so they need much memory only after a compaction. If
all buffers exceed `_MAX_BUFFER_BYTES`, the watches with the largest buffers lose them, and are
behind. The hub reads the local store, so watches also work without a leader.

`EventSource` and `EventStream` are the interfaces of watches. A client has another implementation
of them in `primitives/remote_events.py`.

Invariants:

- A watch returns each event of its range once and in order, or raises an error.
- A page consists of complete revisions, and a page in a buffer is not empty.
- Each current watch has received all its events up to `WatchHub.revision`.
- The hub never waits for the reader of a watch.
"""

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

#: A watch with this number of unread pages is no longer current. A page has about 1 MiB at most,
#: unless a single revision is larger.
_MAX_PAGES: Final = 8
#: The limit for the pages of all watches. An event counts with `_REFERENCE_BYTES` while the history
#: has it. Afterwards it counts with its key, its values and `_EVENT_BYTES` for its objects.
_MAX_BUFFER_BYTES: Final = 64 << 20
_REFERENCE_BYTES: Final = 8
_EVENT_BYTES: Final = 500
#: Seconds between two checks whether the history still has the events in the pages.
_CHECK_INTERVAL: Final = 0.1
#: After the hub has passed this number of events to watches, it lets other tasks run.
_MAX_DELIVERIES: Final = 500
#: The number of watches that can read the history at a time. Thousands of new watches would
#: otherwise delay the other reads.
_MAX_READS: Final = 8
#: Seconds until a failed read of the store is repeated, for example during a long snapshot.
_RETRY_INTERVAL: Final = 0.1


class EventStream(Protocol):
    """One watch: a `LocalWatch` on a member, or a `RemoteWatch` in a client."""

    async def next(self) -> list[KeyEvent]:
        """Wait for the next events, which are one or more complete revisions.

        A cancellation loses no event.

        Raises:
            RevisionCompacted: the history no longer has the next events.
            NodeStopped: the member or the connection was closed.
        """
        ...


class EventSource(Protocol):
    """Creates watches: a `WatchHub` on a member, or `RemoteEvents` in a client."""

    def watch(self, key: bytes, end: bytes, start: int) -> AbstractContextManager[EventStream]:
        """Watch a range of keys from the revision `start` on, which can be in the future."""
        ...

    async def reach(self, revision: int) -> None:
        """Wait until the member that serves the watches has applied `revision`.

        The caller has just read `revision` through this connection. The wait shows that the watches
        are not served by a member that is cut off from the leader.
        """
        ...


class _Page(NamedTuple):
    """Events of complete revisions. Their keys and values have at most `size` bytes."""

    events: list[KeyEvent]
    size: int

    def memory(self, history_start: int) -> int:
        """Return the bytes with which the page counts if the history begins at `history_start`."""
        if self.events[0].current.mod_revision >= history_start:
            return _REFERENCE_BYTES * len(self.events)
        return _EVENT_BYTES * len(self.events) + self.size


class WatchHub:
    """The `EventSource` of a member. A task must execute `run` while watches are used."""

    def __init__(self, node: MemberCaller) -> None:
        self._node = node.stale()
        #: The events up to this revision were passed to all current watches.
        self.revision = 0
        self.is_closed = False
        #: The last revision of the latest page that `_dispatch` has begun. It is above `revision`
        #: while `_dispatch` pauses.
        self._page_revision = 0
        #: The current watches by their range, each group as an ordered set. `_tree` has the same
        #: ranges.
        self._current: dict[KeyRange, dict[LocalWatch, None]] = {}
        self._tree: RangeTree | None = None
        self.history_reads = asyncio.Semaphore(_MAX_READS)
        #: Is set while a watch is current. Otherwise `run` reads nothing.
        self._has_watches = asyncio.Event()
        #: The bytes of each watch that has pages. `buffer_bytes` is their sum.
        self._buffers: dict[LocalWatch, int] = {}
        self.buffer_bytes = 0
        #: The store's `history_start` for which these sizes were computed.
        self._history_start = 0
        #: The timer of `_check_history`. It runs while any watch has pages.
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
        """Return at once, because the read of `revision` has used the store of this member."""

    async def run(self) -> None:
        """Pass new events to the current watches, until cancelled or until the node stops."""
        try:
            while await self._has_watches.wait():
                start = self.revision + 1
                try:
                    page, index = await self.read(b"", ALL, start, is_new=False)
                except RevisionCompacted:
                    # The hub itself is behind the history. Each watch now reads the history from
                    # its own position, and raises the error if it lacks events.
                    self._remove_all()
                    continue
                # `add` sets `revision` if no other watch is current. If it has changed the value
                # during the read, the page does not fit the new watches, so read again.
                if start == self.revision + 1:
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
        """Return the result of `KeyValueStore.events`, and the log index of that state.

        A temporary error causes a retry. Raises RevisionCompacted or NodeStopped.
        """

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
        """Begin to pass events to a watch that has read all its events up to `revision`.

        If the hub has already begun to pass on a later revision, the watch would miss its events.
        It then stays behind, and reads the history again.
        """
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
        """Append the events of `page` to the buffers of the current watches that they match.

        Watches can be added during the pauses. `add` ensures that they already have these events.
        """
        self._page_revision = page.revision
        deliveries = 0
        keys = [event.current.key for event in page.events]
        # The tree needs sorted keys. `positions` leads back from them to the order of the events.
        positions = sorted(range(len(keys)), key=keys.__getitem__)
        for key_range, span in matches(self._tree, sorted(keys)):
            events: list[KeyEvent] = []
            for watch in [*self._current.get(key_range, ())]:
                if not watch.is_current:  # it was removed during this loop
                    continue
                # All watches of a range share one list.
                events = events or [page.events[i] for i in sorted(positions[span])]
                watch.deliver(_Page(events, page.size))
                if len(watch.pages) >= _MAX_PAGES:
                    self._remove(watch)
                if (deliveries := deliveries + len(events)) >= _MAX_DELIVERIES:
                    deliveries = 0
                    await asyncio.sleep(0)
        self.revision = max(self.revision, page.revision)

    def count(self, watch: LocalWatch) -> None:
        """Update `buffer_bytes` after the pages of `watch` have changed.

        Above the limit, only other watches lose their buffers. So `watch` keeps the page that it
        has just received, and makes progress even if this page is very large.
        """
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
        """Count all buffers again if the history was compacted, and enforce their limit."""
        # This reads the store while another thread can change it. An old value is harmless.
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
        """Drop the largest buffers until half of the limit is free, so that this sort is rare."""
        largest_last = sorted(self._buffers, key=self._buffers.__getitem__)
        while largest_last and self.buffer_bytes > _MAX_BUFFER_BYTES // 2:
            self._evict(largest_last.pop())

    def _evict(self, watch: LocalWatch) -> None:
        """Stop passing events to a watch, and drop its buffer."""
        self._remove(watch)
        watch.forget_pages()
        self.buffer_bytes -= self._buffers.pop(watch, 0)

    def _remove(self, watch: LocalWatch) -> None:
        """Stop passing events to a watch, so that it is behind. It keeps its buffer."""
        if not watch.is_current:
            return
        watch.is_current = False
        # The watch has all its events up to `revision`, so it need not read that history again.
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
    """The `EventStream` of one range on a member."""

    def __init__(self, hub: WatchHub, key: bytes, end: bytes, start: int) -> None:
        self._hub = hub
        #: True until the first read of the history; see `KeyValueStore.events`.
        self._is_new = True
        self.keys = (key, end)
        #: The next revision that the watch needs. Earlier events were returned, or are in `pages`.
        self.start = start
        #: True while the hub passes events to this watch. False while it is behind.
        self.is_current = False
        #: The buffer: events that the reader has not taken yet, oldest first.
        self.pages: list[_Page] = []
        #: True while `drain` has returned only a part of the first page.
        self._is_draining = False
        #: Is set when a page arrives, or when the watch falls behind.
        self.changed = asyncio.Event()

    @property
    def is_idle(self) -> bool:
        """True if `next` has returned all events up to `WatchHub.revision`."""
        return self.is_current and not self.pages

    def deliver(self, page: _Page) -> None:
        """Add the next events of the range. Other watches share the list, so it must not change."""
        # The watch can be ahead of the hub: it has read newer history, or it begins in the future.
        if page.events[0].current.mod_revision < self.start:
            events = [event for event in page.events if event.current.mod_revision >= self.start]
            page = _Page(events, page.size)
        if page.events:
            self.pages.append(page)
            self.start = page.events[-1].current.mod_revision + 1
            self.changed.set()
            self._hub.count(self)

    def forget_pages(self) -> None:
        """Free the buffer of a watch that is behind. The watch later reads these events again.

        During `drain`, this is not possible, because the reader has a part of a page. `drain` then
        raises an error.
        """
        if self.pages and not self._is_draining:
            self.start = self.pages[0].events[0].current.mod_revision
        self.pages = []

    async def next(self) -> list[KeyEvent]:
        while not self.pages:
            await self.wait()
            await self.fill()
        return [*self.drain()]

    # The etcd API calls the following three parts of `next` itself, because it can wait for a slow
    # client. Its events then stay in `pages`, where the hub counts them and can drop them.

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
            # A stale read can finish without a pause. A long history must not block other tasks.
            await asyncio.sleep(0)
            page, _ = await self._hub.read(*self.keys, self.start, is_new=self._is_new)
        if page.events:
            self.deliver(_Page(page.events, page.size))
        self._is_new = False
        self.start = max(self.start, page.revision + 1)
        if not page.has_more:
            self._hub.add(self, page.revision)

    def drain(self) -> Iterator[KeyEvent]:
        """Iterate over the events of the first page, if there is one, and then remove this page.

        Raises:
            RevisionCompacted: the hub has dropped the buffer during the iteration. The watch cannot
                continue, because it would repeat a part of a revision.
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
