"""The members of the coordination primitives whose blocking form is written by hand.

A generated method runs completely on the event loop (`wrappers.py`). That is wrong for these:

- `Election.run` and `Map.update` call a function of the user. That function can block or make
  blocking calls, so it runs in the calling thread.
- `Lease.lost` is an `asyncio.Event`, for which a thread cannot wait. It becomes a
  `threading.Event`.
- Properties that never change, such as `Lease.token`, need not wait for the event loop.

In each function, `self` is the blocking object, and `self.__wrapped__` is the asyncio object.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from functools import partial
from typing import Any

from raftify.blocking import loop_thread
from raftify.blocking.wrappers import blocking_method, convert, describe
from raftify.concurrency.leases.backend import is_temporary
from raftify.concurrency.leases.lease import Lease
from raftify.coordination.primitives.maps import Map, V
from raftify.coordination.store.callers import R
from raftify.errors import RaftifyError
from raftify.errors.arguments import check_plain_function


def direct(member: property) -> property:
    """Return a property that needs no event loop, because its value does not change."""

    def read(self: Any) -> object:
        return member.__get__(self.__wrapped__)

    return property(describe(read, member.fget))


def lost(self: Any) -> threading.Event:
    lease: Lease = self.__wrapped__
    return lease._in_process(lease._lost_for_threads)


def run(self: Any, work: Callable[[Lease], R], /, *, name: str = "") -> R:
    """Call `work(lease)` each time this worker is elected, until it returns as the leader.

    `work` runs in the calling thread. It must return when `lease.lost` is set; the worker then
    campaigns again. It keeps trying while the cluster is unavailable, and resigns at the end.

    Args:
        name: what `leader` returns for this worker; by default its host name and process id.

    Raises:
        Exception: that of `work`, except a temporary RaftifyError after the loss of the lease.
        RaftifyError: a permanent error; see `Cluster`.
    """
    check_plain_function(work)
    is_valid = blocking_method(Lease._is_valid)
    while True:
        with convert(self.__wrapped__._term(name)) as lease:
            try:
                result = work(lease)
            except RaftifyError as error:
                if is_valid(lease) or not is_temporary(error):
                    raise
                # A call of `work` has failed after the loss of the lease. The asyncio form would
                # have cancelled `work` instead, and campaigned again.
                continue
            if is_valid(lease):
                return result


def update(
    self: Any, key: str, change: Callable[[V | None], V], /, *, wait: float | None = 60.0
) -> V:
    check_plain_function(change)
    # `replace` writes the new value unless another writer has changed the key. In that case it
    # waits for a short time, and returns False.
    replace = loop_thread.run(partial(self.__wrapped__._begin_update, key, wait))
    while True:
        old = loop_thread.run(partial(self.__wrapped__._item_to_update, key))
        value = change(old.value if old else None)
        if loop_thread.run(partial(replace, old, value)):
            return value


lost.__doc__ = Lease.lost.__doc__
update.__doc__ = Map.update.__doc__
