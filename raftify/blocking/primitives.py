"""The members of a lease whose blocking form is written by hand.

A generated method runs completely on the event loop (`wrappers.py`). That is wrong for these:

- `Lease.lost` is an `asyncio.Event`, for which a thread cannot wait. It becomes a
  `threading.Event`.
- Properties that never change, such as `Lease.token`, need not wait for the event loop.

In each function, `self` is the blocking object, and `self.__wrapped__` is the asyncio object.
"""

from __future__ import annotations

import threading
from typing import Any

from raftify.blocking.wrappers import describe
from raftify.objects.locks.lease import Lease


def direct(member: property) -> property:
    """Return a property that needs no event loop, because its value does not change."""

    def read(self: Any) -> object:
        return member.__get__(self.__wrapped__)

    return property(describe(read, member.fget))


def lost(self: Any) -> threading.Event:
    lease: Lease = self.__wrapped__
    return lease._in_process(lease._lost_for_threads)


lost.__doc__ = Lease.lost.__doc__
