"""WatchHub: passes the events of one member's store to its watches."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any, Final, Protocol

from raftify.coordination.operations import (
    ALL,
    EventPage,
    KeyEvent,
    RevisionCompacted,
    in_range,
    prefix_end,
)
from raftify.coordination.store import KeyValueStore
from raftify.errors import DeadlineExceeded, NodeStopped, NoLeader, Overloaded
from raftify.model.local import LocalCaller
from raftify.model.state import context

#: A watch with more waiting pages of events reads the following ones from the history.
_MAX_PAGES: Final = 8
#: Maximum length of the common prefix that is searched for a range.
_MAX_PREFIX: Final = 256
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

    `run` reads all events once, and finds their watches by the prefixes of the key. A watch that
    is behind reads the history itself.
    """

    def __init__(self, node: LocalCaller[Any]) -> None:
        self._node = node.with_options(stale=True)
        #: The events up to this revision were passed to all current watches.
        self.revision = 0
        self.is_closed = False
        #: The watches that are not behind, by the common prefix of their keys.
        self._current: dict[bytes, dict[LocalWatch, None]] = {}
        self._lengths: Counter[int] = Counter()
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
                    self._dispatch(page)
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
            return store.events(key, end, start, is_new=is_new), context().index

        while not self.is_closed:
            try:
                return await self._node.read(read)
            except (DeadlineExceeded, NoLeader, Overloaded):
                await asyncio.sleep(_RETRY_INTERVAL)
        raise NodeStopped("the node is stopping")

    def add(self, watch: LocalWatch, revision: int) -> None:
        """Add a watch that has read the store at `revision`, unless it lacks passed events."""
        if self.is_closed or revision < self.revision:
            return
        if not self._current:
            self.revision = revision
        self._current.setdefault(watch.prefix, {})[watch] = None
        self._lengths[len(watch.prefix)] += 1
        watch.is_current = True
        self._has_watches.set()

    def _dispatch(self, page: EventPage) -> None:
        found: dict[LocalWatch, list[KeyEvent]] = {}
        for event in page.events:
            key = event.current.key
            for length in self._lengths:
                for watch in self._current.get(key[:length], ()) if length <= len(key) else ():
                    if event.current.mod_revision >= watch.start and in_range(key, *watch.keys):
                        found.setdefault(watch, []).append(event)
        self.revision = page.revision
        for watch, events in found.items():
            watch.pages.append(events)
            watch.changed.set()
            if len(watch.pages) >= _MAX_PAGES:
                self._remove(watch)

    def _remove(self, watch: LocalWatch) -> None:
        if not watch.is_current:
            return
        watch.is_current, watch.start = False, max(watch.start, self.revision + 1)
        watch.changed.set()
        del self._current[watch.prefix][watch]
        if not self._current[watch.prefix]:
            del self._current[watch.prefix]
        self._lengths -= Counter([len(watch.prefix)])
        if not self._current:
            self._has_watches.clear()

    def _remove_all(self) -> None:
        for watch in [watch for watches in self._current.values() for watch in watches]:
            self._remove(watch)


class LocalWatch:
    """Implements `EventStream`. It needs the events from `start` on that are not in `pages`."""

    def __init__(self, hub: WatchHub, key: bytes, end: bytes, start: int) -> None:
        self._hub = hub
        self._is_new = True
        self.keys = (key, end)
        self.prefix = key
        while self.prefix and end and not _ends_within(self.prefix, end):
            self.prefix = self.prefix[: min(len(self.prefix) - 1, _MAX_PREFIX)]
        self.start = start
        self.is_current = False
        self.pages: list[list[KeyEvent]] = []
        self.changed = asyncio.Event()

    @property
    def is_idle(self) -> bool:
        """True if `next` has returned all events up to `WatchHub.revision`."""
        return self.is_current and not self.pages

    async def next(self) -> list[KeyEvent]:
        while not self.pages:
            if self.is_current:
                self.changed.clear()
                await self.changed.wait()
                continue
            page, _ = await self._hub.read(*self.keys, self.start, is_new=self._is_new)
            self._is_new, self.start = False, max(self.start, page.revision + 1)
            if page.events:
                self.pages.append(page.events)
            if not page.has_more:
                self._hub.add(self, page.revision)
        return self.pages.pop(0)


def _ends_within(prefix: bytes, end: bytes) -> bool:
    return (end.startswith(prefix) and end != ALL) or end == prefix_end(prefix)
