"""Stops the nodes of a process cleanly at a SIGTERM for which the program has no handler.

By default, SIGTERM ends Python at once, so each stop by systemd or Docker would be a crash. A
leader would not transfer its leadership, and the next release would apply the old entries again.

For example, the main thread runs `async with a, b:`, and SIGTERM arrives. The handler starts a
thread and returns. That thread asks the nodes `a` and `b` to quit. Node `a` stops first, and its
`run` does not return. Node `b` stops last, and ends the process with the default action.

The handler does not wait for the nodes, because the interrupted code can hold a lock that they
need, such as that of a log handler. So the program continues until the nodes have stopped.

Invariants:

- The handler is installed only in place of the default action, and only while the main thread is
  between `begin_handling` and `end_handling`. `end_handling` replaces no other handler.
- After the handler has run, no `run_node` returns, and no further node starts.
- The thread ends the process at the longest time limit of the nodes, also if a loop is blocked.
- A second SIGTERM changes nothing. Launchers such as `timeout` send two for one stop.
- A forked child has the default action and no nodes.

A framework such as uvicorn saves this handler, installs its own, and later restores this one and
raises SIGTERM again. The nodes then stop after the server. Without nodes, the process ends at once.
"""

from __future__ import annotations

import _thread
import asyncio
import ctypes
import os
import signal
import threading
import time
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, NoReturn

# Unlike the module `signal`, these two functions of Python's C API know the handlers of C code,
# and work in each thread. None is the default action.
_get_action: Final = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.c_int)(
    ("PyOS_getsig", ctypes.pythonapi)
)
_set_action: Final = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.c_int, ctypes.c_void_p)(
    ("PyOS_setsig", ctypes.pythonapi)
)


@dataclass(eq=False)
class _Node:
    loop: asyncio.AbstractEventLoop
    stop: Callable[[], Coroutine[object, object, None]]
    timeout: float


class _Process:
    """The state of the process. It has no lock, because the handler can interrupt its holder."""

    def __init__(self) -> None:
        #: The nodes that run, in all threads.
        self.nodes: list[_Node] = []
        #: The arguments of `begin_handling` for which `end_handling` has not been called.
        self.owners: set[object] = set()
        #: The C function through which Python calls `_on_sigterm`.
        self.action: int | None = None
        #: The threads that have blocked SIGTERM for their current fork.
        self.forking: set[int] = set()
        self.is_ending = False


_PROCESS: Final = _Process()


def begin_handling(owner: object) -> None:
    """Install the handler, if this is the main thread and SIGTERM has its default action."""
    if threading.current_thread() is threading.main_thread():
        _PROCESS.owners.add(owner)
        if _get_action(signal.SIGTERM) is None:
            with suppress(ValueError):  # a subinterpreter cannot handle signals
                signal.signal(signal.SIGTERM, _on_sigterm)
                _PROCESS.action = _get_action(signal.SIGTERM)


def end_handling(owner: object) -> None:
    """Restore the default action after the last owner, unless the program has set a handler."""
    _PROCESS.owners.discard(owner)
    if not _PROCESS.owners and _is_installed():
        with suppress(ValueError):  # only the main thread can do it
            signal.signal(signal.SIGTERM, signal.SIG_DFL)


async def run_node(
    run: Callable[[], Awaitable[None]],
    stop: Callable[[], Coroutine[object, object, None]],
    *,
    timeout: float,
) -> None:
    """Await `run()`. At SIGTERM, `stop()` must end it, and this call then never returns.

    Args:
        timeout: seconds after SIGTERM at which the process ends, also if `run` has not ended.
    """
    node = _Node(asyncio.get_running_loop(), stop, timeout)
    # The handler sets the flag and then reads the list. This function uses them in the opposite
    # order, so at least one of the two sees the change of the other.
    _PROCESS.nodes.append(node)
    try:
        begin_handling(node)
        if not _PROCESS.is_ending:
            await run()
    finally:
        with suppress(ValueError):  # a fork has cleared the list
            _PROCESS.nodes.remove(node)
        if _PROCESS.is_ending:
            _end_process_without_nodes()
            # A program that continued could end its event loop, and so cancel the other nodes.
            await asyncio.Event().wait()
        end_handling(node)


def _is_installed() -> bool:
    is_python = _get_action(signal.SIGTERM) == _PROCESS.action
    return is_python and signal.getsignal(signal.SIGTERM) is _on_sigterm


def _on_sigterm(*_: object) -> None:
    if _PROCESS.is_ending:
        return
    _PROCESS.is_ending = True
    _end_process_without_nodes()
    try:
        # `threading.Thread` needs a lock that the interrupted code can hold.
        _thread.start_new_thread(_stop_nodes, ())
    except RuntimeError:  # without the thread, the stop would have no time limit
        _end_process()


def _stop_nodes() -> None:
    """Ask all nodes to stop, and end the process if they have not done so in time."""
    nodes = _PROCESS.nodes.copy()
    for node in nodes:
        with suppress(RuntimeError):  # the loop is closed
            asyncio.run_coroutine_threadsafe(node.stop(), node.loop)
    time.sleep(max((node.timeout for node in nodes), default=0))
    _end_process()


def _end_process_without_nodes() -> None:
    if all(node.loop.is_closed() for node in _PROCESS.nodes.copy()):
        _end_process()


def _end_process() -> NoReturn:
    """Run the default action of SIGTERM."""
    _set_action(signal.SIGTERM, None)
    signal.raise_signal(signal.SIGTERM)
    # The default action does not end process 1 of a container. A shell reports the same status.
    os._exit(128 + signal.SIGTERM)


def _before_fork() -> None:
    """Block SIGTERM, because Python drops a signal that a child gets directly after the fork."""
    if _is_installed():
        blocked = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
        if signal.SIGTERM not in blocked:
            _PROCESS.forking.add(threading.get_ident())


def _after_fork() -> None:
    if threading.get_ident() in _PROCESS.forking:
        _PROCESS.forking.remove(threading.get_ident())
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])


def _after_fork_in_child() -> None:
    _PROCESS.nodes, _PROCESS.owners, _PROCESS.is_ending = [], set(), False
    end_handling(None)
    _after_fork()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=_before_fork, after_in_parent=_after_fork, after_in_child=_after_fork_in_child
    )
