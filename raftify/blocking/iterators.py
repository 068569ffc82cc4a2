"""The blocking forms of watches and other asynchronous iterators."""

from __future__ import annotations

from collections.abc import Generator
from typing import Any

from raftify.blocking.loop_thread import run
from raftify.concurrency import watch
from raftify.concurrency.watch import ClosableIterator, T
from raftify.errors import RaftifyError


class BlockingIterator(Generator[T, None, None]):
    """A generator that another thread can close. The event loop closes it when it is freed."""

    def __init__(self, values: ClosableIterator[T]) -> None:
        self._values = values

    def send(self, _value: None, /) -> T:
        """Wait for the next value, like `next`."""
        try:
            value: T = run(self._values.__anext__)
        except StopAsyncIteration:
            raise StopIteration from None
        except BaseException as error:
            if not isinstance(error, RaftifyError):
                self.close()  # an interruption can drop a value, and would leave a gap
            raise
        return value

    def throw(self, error: Any, /, *_details: Any) -> T:
        """End the iteration, and raise `error`."""
        self.close()
        raise error

    def close(self) -> None:
        """End the iteration, also in a thread that waits for the next value."""
        run(self._values.aclose)


class ClusterWatch(BlockingIterator[T]):
    """An iterator over the changes in a cluster; see `raftify.ClusterWatch`."""

    _values: watch.ClusterWatch[T]

    @property
    def is_connected(self) -> bool:
        """True if the leader has confirmed within the last 10 s that this watch gets all changes.

        It is False before the first iteration and after the end. Reading it never waits.
        """
        return self._values.is_connected
