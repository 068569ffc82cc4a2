"""The parts of the blocking forms that `raftify.blocking.wrappers` cannot generate."""

from __future__ import annotations

import functools
import sys
import threading
from typing import TYPE_CHECKING, Any

from raftify.blocking.iterators import BlockingIterator
from raftify.blocking.loop_thread import close_when_freed, run
from raftify.blocking.wrappers import ContextWrapper, convert
from raftify.concurrency.iterators import T
from raftify_objects.locks.blocks import exit_method
from raftify_objects.watch import iterator


class CallerWrapper(ContextWrapper):
    """The base of the blocking forms of `Node` and `Client`."""

    _without_loop = ("with_options", "lock")

    # If type checkers saw this method, they would accept any attribute.
    if not TYPE_CHECKING:

        def __getattr__(self, name):
            if not name.startswith("_"):
                self.__wrapped__._refuse_name_of_state(name)
            return object.__getattribute__(self, name)  # raises the usual error


class ClientWrapper(CallerWrapper):
    """The base of the blocking form of `Client`, which a program can use without `with`."""

    def __init__(self, wrapped: Any) -> None:
        super().__init__(wrapped)
        if wrapped._client is not None:
            close_when_freed(wrapped._client)


class LockWrapper(ContextWrapper):
    """The blocking form of a `StateLock`.

    A signal handler can raise an exception at each line of `__enter__` and `__exit__`. The lease
    must then be released or expire, and must not be renewed forever.
    `locks/blocks.py` explains how a block owns its lease.

    Unlike an `OpenBlock`, such a block does not end at the exit of the interpreter, because a
    daemon thread or another exit handler can still rely on the lease.
    """

    def __enter__(self) -> Any:
        manager = self.__wrapped__
        block = manager._new_block(self, threading.current_thread())
        try:
            return convert(run(functools.partial(manager._enter, block)))
        except BaseException:
            # The exception can come after the lease was acquired. The body will not run, and
            # `__exit__` will not be called, so release the lease here.
            if block.lease:
                block.lease.loop.call_soon_threadsafe(manager._release, block)
            raise

    @exit_method
    def __exit__(self, *error: object, _block: Any = None) -> None:
        try:
            manager, has_failed = self.__wrapped__, error[1] is not None
            if (block := manager._ending(_block)) and not sys.is_finalizing():
                # The release is not a part of the task of `run`, so that an interruption of the
                # wait does not cancel it.
                block.lease.loop.call_soon_threadsafe(manager._release, block)
                run(functools.partial(manager._check_release, block.lease, has_failed=has_failed))
        finally:
            # The lease is renewed while its block has an owner, which is this `__exit__` function.
            # The traceback of an `ExitStack` can keep the function alive, so remove the owner.
            _block.owner = None


class ClusterWatch(BlockingIterator[T]):
    """An iterator over the changes in a cluster; see `raftify_objects.ClusterWatch`."""

    _values: iterator.ClusterWatch[T]

    @property
    def is_connected(self) -> bool:
        """True if the connection of this watch has reached the leader within the last 10 s.

        The member that sends the changes had also caught up with the leader at that time.

        It is False before the first iteration and after the end. Reading it never waits.
        """
        return self._values.is_connected
