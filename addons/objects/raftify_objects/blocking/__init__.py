"""The API of replicated objects without `async` and `await`, with the same names and arguments.

    with blocking.Node(Bank, address=ME, cluster=CLUSTER, data_dir="data") as node:
        left = node.call(Bank.transfer, "ann", "bob", 5)

The objects share the event loop of `raftify.blocking`, and follow its rules. At the exit of the
interpreter, nodes and clients are closed, and leases expire.

A call raises ConfigError inside a command or a read, and in a process that was forked while its
parent had a node or connections.
"""

from __future__ import annotations

import threading

from raftify.blocking.loop_thread import AT_EXIT
from raftify.blocking.wrappers import blocking_class, convert, lifespan, wrap
from raftify_objects.api import client, node
from raftify_objects.blocking.wrappers import (
    CallerWrapper,
    ClientWrapper,
    ClusterWatch,
    LockWrapper,
)
from raftify_objects.locks import held
from raftify_objects.locks.backend import finish_releases
from raftify_objects.locks.blocks import StateLock
from raftify_objects.watch import iterator

__all__ = ["Client", "ClusterWatch", "HeldLock", "Node"]


def token(self) -> int:
    # The value never changes, so it needs no wait for the event loop.
    return self.__wrapped__.token


def lost(self) -> threading.Event:
    # A thread cannot wait for an `asyncio.Event`.
    return self.__wrapped__._lease.lost_for_threads


# `wrappers.py` has the base classes of these forms. Type checkers read `__init__.pyi`. After a
# change here or in one of these classes, run `make generate`.
Client = blocking_class(client.Client, ClientWrapper)
Node = blocking_class(node.Node, CallerWrapper, lifespan=lifespan)
HeldLock = blocking_class(
    held.HeldLock,
    token=property(token, doc=held.HeldLock.token.__doc__),
    lost=property(lost, doc=held.HeldLock.lost.__doc__),
)
convert.register(StateLock, lambda lock: wrap(LockWrapper, lock))
convert.register(iterator.ClusterWatch, ClusterWatch)
# A `Client` that was used without `with` has no block that waits for the releases of its leases.
AT_EXIT.append(finish_releases)
