"""`context`, and the scope of a running command or read with its limits."""

from __future__ import annotations

import threading
from datetime import UTC, datetime
from random import Random
from typing import Final, NoReturn

from raftify.errors import CommandFailed, ConfigError, QueryFailed, RaftifyError, StorageError
from raftify.objects.store.records import Reader

#: The records that one command keeps in memory until its end, and their stored bytes.
MAX_TOUCHED_RECORDS: Final = 100_000
MAX_TOUCHED_BYTES: Final = 64 << 20
HOW_TO_SPLIT: Final = (
    "Split the work into several calls, for example with `scan(start, limit=1000)`. `clear` and "
    "`delete_range` delete any number of records, and a query can read any number"
)


class Context:
    """The revision, the clocks and the random generator of a command or read; see `context`.

    Attributes:
        revision: the number of the transaction. It grows with each command, also after a
            recovery, so it is a fencing token. In a read, it is that of the last command, from
            which `watch` can continue.
        elapsed: seconds for deadlines. Only leaders advance this clock, by their monotonic time.
            A leader that fails loses the time since its last command.
    """

    __slots__ = ("_random", "_timestamp", "elapsed", "revision")

    def __init__(
        self, revision: int, timestamp: float, elapsed: float, random: Random | None = None
    ) -> None:
        self.revision = revision
        self.elapsed = elapsed
        self._timestamp = timestamp
        self._random = random

    @property
    def now(self) -> datetime:
        """The leader's clock in UTC when it received the command. It never goes back.

        Use it for timestamps only: a leader with a wrong clock moves it forward for all members.
        In a read, it is the time of the last command, so it can be hours old.
        """
        return datetime.fromtimestamp(self._timestamp, UTC)

    @property
    def random(self) -> Random:
        """A generator that `raftify.testing.check` seeds, so that it can repeat a failure."""
        if self._random is None:
            self._random = Random()
        return self._random


def context() -> Context:
    """Return the revision, the clocks and the random generator of the running command or read.

    Raises:
        ConfigError: no command or read is running in this thread.
    """
    scope = CURRENT.scope
    if scope is None:
        raise ConfigError("context() is only available in a command or a read")
    return scope.context


class Interrupted(BaseException):
    """Ends a command or read that has exceeded its time limit, even if its code catches this."""

    def __init__(self, *args: object) -> None:
        super().__init__(*args)
        # Python also creates an asynchronous exception in the thread that receives it.
        if CURRENT.scope is not None:
            CURRENT.scope.failure = self


class Scope:
    """The part of a transaction that its tables share.

    Attributes:
        failure: ends the transaction without changes, even if the user's code has caught it.
    """

    def __init__(self, view: Reader, context: Context, *, is_read: bool) -> None:
        self.view = view
        self.context = context
        self.is_read = is_read
        self.label = "the read"
        self.has_ended = False
        self.failure: BaseException | None = None
        self.touched = self.touched_bytes = 0

    def get(self, view: Reader, key: bytes) -> bytes | None:
        try:
            return view.get(key)
        except StorageError as error:
            self.failure = error
            raise

    def touch(self, size: int) -> None:
        """Count a record with `size` stored bytes that stays in memory until the end."""
        self.touched += 1
        self.touched_bytes += size
        if self.touched > MAX_TOUCHED_RECORDS or self.touched_bytes > MAX_TOUCHED_BYTES:
            self.fail(
                f"it uses more than {MAX_TOUCHED_RECORDS:,} records or {MAX_TOUCHED_BYTES >> 20} "
                f"MiB, which stay in memory until its end. {HOW_TO_SPLIT}"
            )

    def fail(self, reason: str) -> NoReturn:
        """End the transaction with an error for its caller."""
        self.failure = self.failure or self.error(reason)
        raise self.failure

    def error(self, reason: str) -> RaftifyError:
        if self.is_read:
            return QueryFailed(f"{self.label} failed: {reason}")
        return CommandFailed(f"{self.label} had no effect: {reason}")


def used_after_end(what: str) -> ConfigError:
    return ConfigError(
        f"{what} can be used only during its command or read, because it is a view of the store: "
        "return a copy of the data, for example with `list(...)` or `dict(...)`"
    )


class _Current(threading.local):
    scope: Scope | None = None


CURRENT: Final = _Current()
