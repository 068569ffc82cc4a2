"""Lets gRPC deliver its events to an event loop whose iterations are slow (decision 42)."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final

#: More than the socket can hold: Linux counts about 750 bytes for each byte that is sent alone.
_MAX_WAKEUPS: Final = 1024


@contextmanager
def reading_all_wakeups() -> Iterator[None]:
    """Create gRPC objects in this block. The first one on an event loop registers a socket there.

    gRPC's thread writes one byte to this socket for each event, but its reader takes only one in
    each iteration of the event loop. When the socket is full, the thread waits until it is almost
    empty. No call or stream of the process continues then for 200 iterations, which is 10 s if the
    program blocks each one for 50 ms. So the reader is called once for each byte.

    The block has no effect if the program has used `grpc.aio` on this event loop before.
    """
    loop: Any = None
    with suppress(RuntimeError):
        loop = asyncio.get_running_loop()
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
    try:
        count = len(source.recv(_MAX_WAKEUPS, socket.MSG_PEEK))
    except OSError:  # for example, the event loop of another thread has taken the bytes
        count = 1
    for _ in range(count):
        if source.fileno() >= 0:  # an event can free the last gRPC object, which closes the socket
            read(*args)
