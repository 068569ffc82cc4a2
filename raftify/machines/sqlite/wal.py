"""WriteAheadLog: limits the size of the file `-wal`, and gives its space back.

SQLite reuses its write-ahead log (WAL) only at a moment at which no read needs it. If reads
overlap, there is no such moment, and each commit makes the file larger.

So the writer waits for the reads when the WAL is large, and then empties it. A read can take
minutes, so that wait is short, and is repeated only when the size has doubled. Example: a report
runs while the WAL grows to 16, 32 and 64 MB. Each wait fails, and the next commit after the end of
the report empties the file. At the *limit*, the long reads are interrupted.

A large WAL can fill the disk, and the node then refuses the writes whose commit would empty it. So
a timer tries that, too.

Invariants:

- Below the limit, the writer waits for reads during a small share of its time.
- A pin is never interrupted, because a snapshot must end. The WAL can exceed the limit meanwhile.
"""

from __future__ import annotations

import shutil
import sqlite3
import threading
import time
import weakref
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

from raftify.machines.sqlite.connection import Connection
from raftify.machines.sqlite.readers import Readers

#: A WAL of this size needs no attention. SQLite shrinks a larger one to it when it reuses the file.
USUAL_BYTES: Final = 16_000_000
#: The limit is this or the size of the database, but at most a share of the space on the disk.
_LIMIT_BYTES: Final = 256_000_000
_DISK_SHARE: Final = 1 / 4
#: The writer waits for this share of the time since its last wait, and at most for these seconds.
_WAIT_SHARE: Final = 1 / 20
_MAX_WAIT: Final = 1.0
_TIMER_SECONDS: Final = 1.0
#: SQLite makes a checkpoint after this many pages. In the WAL, each has a header.
_CHECKPOINT_PAGES: Final = 1000
_CHECKPOINT_BYTES: Final = _CHECKPOINT_PAGES * (4096 + 24)


class WriteAheadLog:
    """The WAL of the file `database`.

    Args:
        connect: returns a new connection that can write, and waits for locks for the given seconds.

    Attributes:
        pins: the connections whose read transactions keep the file unchanged for a snapshot.
    """

    def __init__(
        self, database: Path, connect: Callable[[float], Connection], readers: Readers
    ) -> None:
        self.database = database
        self.pins = weakref.WeakSet[Connection]()
        self._path = Path(f"{database}-wal")
        self._connect = connect
        self._readers = readers
        #: The size after the last commit, and the setting `wal_autocheckpoint` of the writer.
        self._last_size = 0
        self._checkpoint_pages = _CHECKPOINT_PAGES
        #: The size at which the writer waits next, and the end of its last wait.
        self._next_size: float = USUAL_BYTES
        self._last_wait = time.monotonic()
        self._timer: threading.Timer | None = None
        self._is_closed = False

    def before_transaction(self, writer: Connection) -> None:
        """Choose the next checkpoint. Each one sorts the WAL, also if a read makes it fail."""
        pages = 0 if self.pins else _CHECKPOINT_PAGES
        if self._last_size > USUAL_BYTES:
            pages *= 1 + self._last_size // _CHECKPOINT_BYTES
        if pages != self._checkpoint_pages:
            writer.own(f"PRAGMA wal_autocheckpoint = {pages}")
            self._checkpoint_pages = pages

    def after_commit(self) -> None:
        self._readers.changes += 1
        size = self._last_size = self._size()
        if size <= USUAL_BYTES:
            self._next_size = USUAL_BYTES
            return
        if size > self._next_size and not self.pins:
            self._wait_for_reads(size)
        if self._timer is None and self._last_size > USUAL_BYTES:
            self._start_timer()

    def close(self) -> None:
        self._is_closed = True
        if (timer := self._timer) is not None:
            timer.cancel()

    def _size(self) -> int:
        try:
            return self._path.stat().st_size
        except OSError:  # the commit counts, also if the folder was moved or deleted
            return 0

    def _wait_for_reads(self, size: int) -> None:
        space = size + shutil.disk_usage(self._path.parent).free
        limit = min(max(_LIMIT_BYTES, self.database.stat().st_size), space * _DISK_SHARE)
        if size > limit:
            # The wait is long enough for a short read, and for one that begins meanwhile.
            self._readers.end_old_reads(_MAX_WAIT / 2)
            self._next_size, seconds = size + limit / 4, _MAX_WAIT
        else:
            self._next_size = min(2 * size, limit)
            seconds = min((time.monotonic() - self._last_wait) * _WAIT_SHARE, _MAX_WAIT)
        self.empty(seconds)
        self._last_size, self._last_wait = self._size(), time.monotonic()

    def empty(self, seconds: float) -> None:
        """Try to truncate the WAL. Wait for at most `seconds` for the reads that need it."""
        # A failure, for example on a full disk, loses nothing. SQLite ignores it in a commit, too.
        with suppress(sqlite3.Error), closing(self._connect(seconds)) as db:
            db.own("PRAGMA wal_checkpoint(TRUNCATE)")

    def _start_timer(self) -> None:
        self._timer = timer = threading.Timer(_TIMER_SECONDS, self._on_timer)
        timer.name, timer.daemon = "raftify-sqlite-wal", True
        try:
            timer.start()
        except RuntimeError:  # the process has too many threads, so the next commit tries again
            self._timer = None

    def _on_timer(self) -> None:
        if not self.pins:
            self.empty(0)
        self._timer = None
        if self._size() > USUAL_BYTES and not self._is_closed:
            self._start_timer()
