"""Lets gRPC deliver its events to an event loop whose iterations are slow.

gRPC's thread wakes the event loop by writing one byte to a socket for each event. gRPC's reader on
the event loop takes only one byte in each iteration. If events arrive faster, the socket becomes
full, and the thread waits until it is almost empty. That takes about 200 iterations, in which no
call or stream of the process continues. If the program blocks each iteration for 50 ms, all streams
stop for 10 s.

gRPC has no option for this. So `channel.py` creates each channel and server inside the context
manager `reading_all_wakeups`. It replaces `loop.add_reader` for that time, and so wraps the reader
that gRPC registers. In each iteration, the wrapper counts the waiting bytes, and calls gRPC's
reader once for each. After the `with` statement, the loop has its original `add_reader` again, and
the wrapper stays in use.

gRPC registers its reader only with its first object on an event loop. So the workaround has no
effect if the program has used `grpc.aio` on that loop before. It also has none if the loop does not
allow `add_reader` to be replaced, or if other code has replaced it already.

Upstream: no report is known. https://github.com/grpc/grpc/pull/40989 describes the full socket, but
only at the end of the event loop.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final

#: The largest number of wakeups, one byte each, that one iteration reads. This is enough to empty
#: the socket: Linux charges its buffer about 750 bytes for each write, so a buffer of the default
#: size is full after about 280 wakeups.
_MAX_WAKEUPS: Final = 1024


@contextmanager
def reading_all_wakeups() -> Iterator[None]:
    """Wrap a reader that gRPC registers during the `with` statement. Create gRPC objects in it."""
    loop: Any = None
    with suppress(RuntimeError):
        loop = asyncio.get_running_loop()
    # No loop is running, the loop's methods cannot be replaced, or `add_reader` is replaced
    # already.
    if not hasattr(loop, "__dict__") or "add_reader" in vars(loop):
        yield
        return
    add_reader = loop.add_reader

    def add_repeating_reader(source: object, read: Callable[..., object], *args: object) -> None:
        if isinstance(source, socket.socket) and not source.getblocking():
            add_reader(source, _read_all, source, read, *args)
        else:
            add_reader(source, read, *args)

    loop.add_reader = add_repeating_reader
    try:
        yield
    finally:
        del loop.add_reader


def _read_all(source: socket.socket, read: Callable[..., object], *args: object) -> None:
    """Call `read` once for each byte that waits in `source`."""
    try:
        count = len(source.recv(_MAX_WAKEUPS, socket.MSG_PEEK))
    except OSError:  # for example, the event loop of another thread has taken the bytes
        count = 1
    for _ in range(count):
        if source.fileno() >= 0:  # an event can free the last gRPC object, which closes the socket
            read(*args)
