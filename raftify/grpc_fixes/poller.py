"""The poller: the one thread in which `grpc.aio` waits for the events of the process.

Upstream: no report is known about this thread under gevent.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from types import SimpleNamespace

from raftify.concurrency.greenlets import NativeThread, uses_gevent
from raftify.grpc_fixes.private_names import THREADING


@contextmanager
def native_poller() -> Iterator[None]:
    """Make gRPC start a real thread in this block, also under gevent. Create channels in it.

    The first channel starts the thread that waits for gRPC's events. With gevent, that thread would
    be a greenlet that never yields. gRPC has no option for this, and its `init_gevent` covers only
    the synchronous API.
    """
    if not (uses_gevent() and THREADING.exists()):
        yield
        return
    names = vars(THREADING.owner())
    original = names[THREADING.name]
    names[THREADING.name] = SimpleNamespace(**vars(original) | {"Thread": NativeThread})
    try:
        yield
    finally:
        names[THREADING.name] = original
