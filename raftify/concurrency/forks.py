"""What a forked process may still use of raftify and of gRPC.

A fork copies no threads, so a call that needs one would wait forever. This module lets such a call
work, or raise an error that names the cause. `forbid_after_fork` does that for the objects of
raftify, and `check_process` for gRPC.

gRPC has two kinds of threads. Its C core has a pool of threads. gRPC's fork handlers start this
pool again in the child, and close the inherited connections there. `grpc.aio` also has one Python
thread for the whole process, the poller, which waits for events. Nothing starts the poller again,
so all calls of `grpc.aio` in the child would hang.

For example, gunicorn imports a module and then forks its workers. The module has created the
exporter of OpenTelemetry, which uses gRPC's synchronous API, and has made a call with a client that
it has closed again. Before the fork, this module frees the closed channel, which ends the poller.
In the worker, the exporter and a new client both work. If the client is still open at the fork,
`check_process` raises ConfigError in the worker.

The environment variable GRPC_ENABLE_FORK_SUPPORT=0 turns gRPC's fork handlers off. raftify does not
set it, because it applies to all users of gRPC in the process, and to each program that the process
starts. So the handlers also run in a child that never uses gRPC; see `small_poller_stack`.

Invariants:

- `import raftify` registers the handlers, so this module does not import gRPC.
- Each channel and server of raftify is created after `check_process`, inside `small_poller_stack`,
  and is then passed to `record_opened`.
- A fork waits or runs the garbage collector only after raftify's last channel was closed.
- A child never frees an inherited channel or server of raftify.

Upstream: https://github.com/grpc/grpc/issues/31885 tracks the forks of the C core. No report
is known about the poller.
"""

from __future__ import annotations

import ctypes
import gc
import os
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, NoReturn
from weakref import WeakKeyDictionary, WeakSet

from raftify.concurrency.greenlets import native, uses_gevent
from raftify.errors import ConfigError

#: The second half of the message of such an error: the cause and the remedy.
FORK_HINT: Final = (
    "this process was forked from the one that uses it, and has none of its threads. Start child "
    "processes with the method `spawn` of multiprocessing. In a server that forks its workers, "
    "run the node separately, for example with `raftify-cli serve`, and use a client in the "
    "workers. Make calls before the fork only in the `with` block of a separate client"
)

#: By object: the exception that each use of it raises in a forked process.
_errors: Final[WeakKeyDictionary[object, Exception]] = WeakKeyDictionary()

#: The function of grpcio that the poller runs. It is a private name.
POLLER_FUNCTION: Final = "_poll_wrapper"
#: The name of the core's thread that ends at the start of gRPC's shutdown, as Linux shortens it.
_TIMER_THREAD: Final = b"grpc_global_tim"
#: The names of the threads of gRPC's core begin with one of these.
_CORE_THREADS: Final = (b"grpc", b"event_engine", b"lifeguard")
#: This is less than the stack of other threads, which is usually 8 MiB, and at least 2 MiB.
_POLLER_STACK_BYTES: Final = 1 << 20
#: Seconds between the checks for the end of the core's threads, about two in total.
_SHUTDOWN_DELAYS: Final = tuple(0.001 * 2**step for step in range(11))

_LACKS_POLLER: Final = (
    "this process was forked while other code had a channel or server of `grpc.aio`, whose thread "
    "a fork does not copy. Create that object after the fork, or start child processes with the "
    "method `spawn` of multiprocessing"
)
_LACKS_CORE_THREADS: Final = (
    "this process was forked while other code used gRPC, and gRPC's support for forks is off. Set "
    "the environment variable GRPC_ENABLE_FORK_SUPPORT=1 before the program starts, or let that "
    "code create its channel after the fork"
)


# -- the objects of raftify --------------------------------------------------------------------


def forbid_after_fork(item: object, error: Exception) -> None:
    """Let each use of `item` raise `error` in all processes that are forked from this one.

    Example: a web server starts a node and then forks its workers. A worker has a copy of the node,
    but not its threads, so a call of the node would wait forever.

    After each fork, a handler in the child
    replaces the class of the object by a subclass that raises this error at each access to an
    attribute. So the methods need no check, and the parent process is not affected. The child never
    frees these objects, because freeing one could wait for a thread, too.
    """
    _errors[item] = error


def _replace_classes() -> None:
    """Make the registered objects unusable. Runs in the child, directly after a fork."""
    for item, error in _errors.items():
        item.__class__ = _unusable(type(item), error)
        # Never free it: a store on RocksDB would wait for its threads, and prevent the exit.
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(item))


def _unusable(kind: type, error: Exception) -> type:
    """Return a subclass of `kind` whose instances raise `error` when they are used."""

    def fail(_self: object, _name: str) -> NoReturn:
        raise error.with_traceback(None)

    unusable: type = type(kind)(kind.__name__, (kind,), {"__getattribute__": fail})
    return unusable


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_replace_classes)


# -- gRPC --------------------------------------------------------------------------------------


def check_process() -> None:
    """Check that gRPC works in this process. Call it before a channel or server is created.

    If gRPC's support for forks is off, the first call in a child can take two seconds.

    Raises:
        ConfigError: the process was forked, and lacks threads of gRPC. All calls would hang.
    """
    if problem := _PROCESS.problem():
        raise ConfigError(f"gRPC is not available: {problem}")


def record_opened(item: object) -> None:
    """Record a new channel or server."""
    _PROCESS.in_use.add(item)
    _PROCESS.was_used = True


def record_closed(channel: object) -> None:
    """Record that the next fork can free `channel`."""
    _PROCESS.closed.add(channel)


@contextmanager
def small_poller_stack() -> Iterator[None]:
    """Give the poller a small stack if it starts in this block. Otherwise, child processes crash.

    gRPC keeps a pointer into the stack of the waiting poller. In a child, glibc gives the stacks of
    the missing threads to new threads, such as those that gRPC's fork handlers start. When these
    threads close the inherited connections, they follow the pointer, and find other data. With
    grpcio 1.86, this ends a quarter of all children, also those of `subprocess.run(user=...)`.
    glibc does not reuse a stack that is too small, so the pointer then remains valid.

    Python has only one setting for the stacks of all new threads. It is changed only for the first
    channel or server, and has its old value again after the block.
    """
    if sys.platform != "linux" or _PROCESS.in_use:
        yield
        return
    set_stack_size = native("stack_size") if uses_gevent() else threading.stack_size
    previous = set_stack_size(_POLLER_STACK_BYTES)
    try:
        yield
    finally:
        # With the same value, another thread may be in this block. That thread restores the value.
        if previous != _POLLER_STACK_BYTES:
            set_stack_size(previous)


class _Process:
    """The use of gRPC in this process, and the handlers for its forks."""

    def __init__(self) -> None:
        #: The channels and servers of raftify. While there is one, the poller runs.
        self.in_use: WeakSet[object] = WeakSet()
        #: The channels in `in_use` that are closed, but not freed yet.
        self.closed: WeakSet[object] = WeakSet()
        #: A channel or server was created since a fork last waited for the core's threads.
        self.was_used = False
        self._problem = ""
        #: The channels and servers that the parent had. Freeing one would wait for the poller.
        self._inherited: list[object] = []
        #: The ids of the core's threads that did not end while a fork waited, because other code
        #: uses gRPC, too. Later forks do not wait while one of these threads runs.
        self._lasting_threads: set[str] = set()
        #: The state directly before the last fork.
        self._had_poller = False
        self._threads_at_fork: set[str] = set()
        #: The ids of the core's threads in the parent, if gRPC has started none in this process.
        self._missing_threads: set[str] = set()

    def before_fork(self) -> None:
        self._end_unused_grpc()
        self._had_poller = has_poller()
        self._threads_at_fork = _core_threads()

    def after_fork_in_child(self) -> None:
        self._inherited.extend(self.in_use)
        if self._inherited:
            self._problem = FORK_HINT
        elif self._had_poller:
            self._problem = _LACKS_POLLER
        elif self._threads_at_fork and not _has_native_threads():
            # gRPC's handlers have run by now. A thread that they start may have no name yet.
            self._missing_threads = self._threads_at_fork

    def problem(self) -> str:
        """Return the reason why gRPC cannot work in this process, or ""."""
        # gRPC also starts no threads in the child if it was shutting down, because other code had
        # just closed its last channel. That is harmless, and the parent's threads then end soon.
        if missing := self._missing_threads:
            for delay in _SHUTDOWN_DELAYS:
                if not any(Path("/proc", thread).exists() for thread in missing):
                    break
                time.sleep(delay)
            else:
                self._problem = _LACKS_CORE_THREADS
            self._missing_threads = set()
        return self._problem

    def _end_unused_grpc(self) -> None:
        """Wait for the end of gRPC's threads, unless a channel or server of raftify is open.

        gRPC shuts down in the background after its last object is freed. A child that is forked
        during that time can never connect. If other code has a synchronous channel or server, no
        shutdown begins. So the wait also ends when two checks in a row find the core idle.

        This is the only place where raftify runs the garbage collector without `tune_interpreter`.
        A closed channel stays in reference cycles, and only a collection ends the poller.
        """
        if 0 < len(self.closed) == len(self.in_use):
            gc.collect()  # for example, the traceback of a closed stream keeps its channel
        if self.was_used and len(self.closed) == len(self.in_use):
            was_idle = False
            for delay in _SHUTDOWN_DELAYS:
                if not (threads := _core_threads()) or threads & self._lasting_threads:
                    break
                # One check is not enough, because it reads the threads one after another.
                is_idle = not has_poller() and _is_core_idle()
                if is_idle and was_idle:
                    break
                was_idle = is_idle
                time.sleep(delay)
                gc.collect()
            else:
                self._lasting_threads = threads
            self.was_used = False


def has_poller() -> bool:
    """Return True if the poller runs. Python names a thread after its function."""
    return any(thread.name.endswith(f"({POLLER_FUNCTION})") for thread in threading.enumerate())


def _threads() -> list[Path]:
    """Return a directory for each thread. The result is empty on systems without /proc."""
    return list(Path("/proc/self/task").glob("*"))


def _core_threads() -> set[str]:
    """Return the ids of the threads of gRPC's core."""
    found = set()
    for thread in _threads():
        with suppress(OSError):  # the thread has ended
            if (thread / "comm").read_bytes().startswith(_CORE_THREADS):
                found.add(thread.name)
    return found


def _is_core_idle() -> bool:
    """Return True if gRPC's shutdown has not begun, and no thread of the core is at work."""
    try:
        stats = [Path("/proc/self/task", each, "stat").read_bytes() for each in _core_threads()]
    except OSError:  # a thread has ended
        return False
    # Such a file begins with the id, the name and the state: `712 (lifeguard) S`.
    all_sleep = all(b") S " in stat for stat in stats)
    return all_sleep and any(_TIMER_THREAD in stat for stat in stats)


def _has_native_threads() -> bool:
    """Return True if this process has a thread that the module `threading` has not started."""
    known = {os.getpid(), *(thread.native_id for thread in threading.enumerate())}
    return any(int(thread.name) not in known for thread in _threads())


_PROCESS: Final = _Process()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_PROCESS.before_fork, after_in_child=_PROCESS.after_fork_in_child)
