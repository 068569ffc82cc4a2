"""The process around a node: how it ends, and what its threads and tasks are doing.

`run_node` stops the nodes cleanly at a SIGTERM for which the program has no handler.
`run_in_background` ends a web server whose node has failed. `format_stacks` describes the process
for a bug report.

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
import logging
import os
import signal
import sys
import threading
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from dataclasses import dataclass
from itertools import islice
from traceback import walk_stack
from types import FrameType
from typing import Final, NoReturn

from raftify.errors import StorageLocked

# Unlike the module `signal`, these two functions of Python's C API know the handlers of C code,
# and work in each thread. None is the default action.
_get_action: Final = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.c_int)(
    ("PyOS_getsig", ctypes.pythonapi)
)
_set_action: Final = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.c_int, ctypes.c_void_p)(
    ("PyOS_setsig", ctypes.pythonapi)
)

#: Limits for the time and the size of a report: the frames of one stack, the tasks that are
#: examined, and the characters of the result.
_MAX_FRAMES: Final = 50
_MAX_TASKS: Final = 10_000
_MAX_CHARACTERS: Final = 200_000


# -- signals -----------------------------------------------------------------------------------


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


def handle_signal(number: int, callback: Callable[[], object]) -> None:
    """Replace the handler of a signal by a call on the running loop. Call it in the main task.

    It is for programs that own their process.
    """
    loop, task = asyncio.get_running_loop(), asyncio.current_task()
    if sys.platform == "win32":  # its event loops have no `add_signal_handler`
        assert task is not None
        previous = signal.signal(number, lambda *_: loop.call_soon_threadsafe(callback))
        task.add_done_callback(lambda _: signal.signal(number, previous))
    else:
        loop.add_signal_handler(number, callback)


# -- web servers -------------------------------------------------------------------------------


@asynccontextmanager
async def run_in_background(node: AbstractAsyncContextManager[object]) -> AsyncIterator[None]:
    """Enter `node` in a separate task, so that its failure does not cancel the caller's block.

    The block begins when the node has started. The node stops when the block ends.

    A node that fails cancels the `async with` block that has entered it. In the *lifespan* of an
    ASGI application, the code that runs around its whole life, that would end only the lifespan,
    and the server would continue. Most programs should exit instead, so that a service manager
    restarts them.

    An error of the start reaches the caller. A later failure, also one during the stop, is logged
    and does not reach the caller. The process then ends at once with status 1, without cleanup.
    """
    started = asyncio.get_running_loop().create_future()

    async def run() -> None:
        try:
            async with node:
                started.set_result(None)
                await asyncio.Event().wait()
        except Exception:
            if not started.done():
                raise
            logging.getLogger("raftify").exception("the node failed; the process exits")
            _exit_process()

    task = asyncio.create_task(run(), name="raftify-lifespan")
    try:
        await asyncio.wait([task, started], return_when=asyncio.FIRST_COMPLETED)
        if task.done():
            task.result()
        yield
    finally:
        task.cancel()
        await asyncio.wait([task])


def in_several_workers(error: StorageLocked) -> StorageLocked:
    """Return `error` with advice for a program that starts its node in each of its workers.

    A process cannot know whether it is such a worker, so the message has both remedies.

    Only one process can open the directory of a node, so the other workers get this error.
    """
    return StorageLocked(
        f"{error}. But do neither if both processes are workers of a web server or of a task "
        "queue. Workers cannot share a node: run it separately with `raftify-cli serve "
        "MODULE:CLASS`, and use `create_client` in each worker"
    )


def _exit_process() -> NoReturn:
    """Flush the logs, and end the process at once with status 1."""
    # `sys.exit` is not sufficient: uvicorn catches SystemExit in a lifespan and continues. SIGTERM
    # is not either: uvicorn waits for all connections, and systemd does not count it as a failure.
    try:
        logging.shutdown()
        sys.stdout.flush()
    finally:
        os._exit(1)


# -- stacks ------------------------------------------------------------------------------------


def format_stacks() -> str:
    """Return the stacks of all threads, and of the tasks of the running loop, innermost call last.

    Tasks with equal stacks appear once, with their number. The text has no variables, source lines
    and task names, because they can contain user data.

    The text has a limited size. A frame has only its module, its line and its function.
    """
    names = {thread.ident: thread.name for thread in threading.enumerate()}
    parts = []
    for ident, frame in sys._current_frames().items():
        frames = [*islice(walk_stack(frame), _MAX_FRAMES)]
        parts.append(f"thread {names.get(ident, ident)}:\n{_format(reversed(frames))}")
    try:
        tasks = [*islice(asyncio.all_tasks(), _MAX_TASKS)]
    except RuntimeError:  # this thread runs no event loop
        tasks = []
    counts = Counter(
        _format(islice(walk_coroutine(task.get_coro()), _MAX_FRAMES)) for task in tasks
    )
    parts += [f"tasks ({count}):\n{stack}" for stack, count in counts.most_common()]
    return "".join(parts)[:_MAX_CHARACTERS]


def walk_coroutine(coroutine: object) -> Iterator[tuple[FrameType, int]]:
    """Yield the frames and line numbers of a coroutine and of the coroutines that it awaits.

    The outermost frame is first. `Task.get_stack` would return only that frame.
    """
    while frame := getattr(coroutine, "cr_frame", None):
        yield frame, frame.f_lineno
        coroutine = getattr(coroutine, "cr_await", None)


def _format(frames: Iterable[tuple[FrameType, int]]) -> str:
    return "".join(
        f"  {frame.f_globals.get('__name__')}:{line} {frame.f_code.co_qualname}\n"
        for frame, line in frames
    )
