"""Support for processes in which gevent or eventlet has replaced threads by greenlets.

After such a patch, `threading.Thread` creates a greenlet, and all greenlets share one native
thread. gRPC waits for events in C code, which would stop all of them, including the program.

- A client of the blocking API works with gevent. gRPC and the event loop of the blocking API run on
  a `NativeThread`. A greenlet of the program waits for their results with `GreenletWakeups`.
- A node is refused with gevent (`check_native_threads`). Its worker threads would be greenlets, so
  each disk write would stop the whole node.
- eventlet is refused for clients, too, if it has patched the threads. The native threads share
  locks and events with the program, and those of eventlet fail between native threads.

A process uses gevent if gevent has patched `threading` or `socket`. Each refusal is a ConfigError.
This module only detects the patches and provides the two classes. `api/blocking.py` and
`transport/connection/channel.py` use them.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from queue import Empty
from typing import Any

from raftify.errors import ConfigError


def uses_gevent() -> bool:
    """Return True if gevent has patched this process.

    Raises:
        ConfigError: eventlet has patched the threads.
    """
    if (patcher := sys.modules.get("eventlet.patcher")) and patcher.is_monkey_patched("thread"):
        raise ConfigError(
            "raftify does not work in a process that eventlet has patched, because its locks fail "
            "between native threads: use gevent or threads (`gunicorn -k gevent` or `-k gthread`, "
            "`celery worker -P gevent` or `-P threads`)"
        )
    monkey = sys.modules.get("gevent.monkey")
    return bool(monkey and any(map(monkey.is_module_patched, ("threading", "socket"))))


def check_native_threads() -> None:
    """Raise ConfigError if gevent or eventlet has patched this process; see `uses_gevent`."""
    if uses_gevent():
        raise ConfigError(
            "a node cannot run in a process that gevent has patched, because each disk write would "
            "stop it: run it in another process (`raftify-cli serve`), and use "
            "`blocking.create_client` here"
        )


def native(name: str) -> Any:
    """Return the function `name` of the module `_thread`, as it was before gevent's patch."""
    return sys.modules["gevent.monkey"].get_original("_thread", name)


class NativeThread:
    """The part of `threading.Thread` that gRPC uses, without gevent. It is always a daemon."""

    def __init__(self, target: Callable[[], object], **_options: object) -> None:
        self._target = target
        self._running = native("allocate_lock")()

    def start(self) -> None:
        self._running.acquire()
        native("start_new_thread")(self._run, ())

    def _run(self) -> None:
        try:
            self._target()
        finally:
            del self._target
            self._running.release()

    def join(self, timeout: float | None = None) -> None:
        if self._running.acquire(timeout=-1 if timeout is None else timeout):
            self._running.release()

    def is_alive(self) -> bool:
        return bool(self._running.locked())


class GreenletWakeups:
    """Replaces a `SimpleQueue[None]` with which a native thread wakes a greenlet.

    Other greenlets run while `get` waits. Several calls of `put` before a `get` count as one.
    """

    def __init__(self) -> None:
        from gevent.event import Event  # noqa: PLC0415 - only if the program uses gevent

        self._event = Event()

    def put(self, _item: None) -> None:
        self._event.set()

    def get(self, *, timeout: float) -> None:
        if not self._event.wait(timeout):
            raise Empty
        self._event.clear()
