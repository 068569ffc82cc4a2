"""The program of the template process, which forks the children. `template.py` has the messages.

The template imports the class, and then waits for three events: the request for a new child, the
request to kill one, and the end of one. It never waits for a single child, so a child that does not
end delays no other. Between the events, it sends its heartbeats, and checks the memory of the
children (`memory.py`).

For example, the member asks the template to kill a child that holds the GIL. The template sends
SIGUSR2. The child writes its stack to its shared file, and the same signal then ends it. As a
fallback, the template sends SIGKILL after 0.5 s. It answers with the exit code and the stack.

A child can have started programs, for example with `subprocess.run`. So each child has a process
group, which is killed when the child ends. If the template is killed, it cannot do that. So it
holds a pipe for each child, and Linux kills the group when the write end is closed.

Invariants:

- The template calls no method of the class, and opens neither the store nor gRPC.
- A child keeps no descriptor of the template or of another child.
- Each child calls `child_setup` after its fork, so that it can start threads and gRPC. It then
  sends an empty message on its channel.
- Each child seeds the random generators again (`state/globals.py`).
- A child opens the store only for reading.
- The children for queries and effects have a lower priority, so that many busy ones do not delay
  the member's heartbeats or the commands.
- On Linux, the template inherits the programs of an ended child, and removes their zombies. A
  program that has started a new session or process group is not killed.
- All these processes ignore SIGINT, SIGTERM and SIGHUP, so they run until the member has stopped.
  The forks and the programs that the code of the class starts do not ignore them.
- They end with the member. On Linux, the kernel kills each of them when its parent ends
  (PR_SET_PDEATHSIG). On other systems, the template sees that the member's socket is closed. It
  then kills its children, and exits.
"""

from __future__ import annotations

import ctypes
import errno
import faulthandler
import gc
import io
import math
import mmap
import os
import pdb  # noqa: T100 - a child refuses its prompt
import select
import signal
import socket
import sys
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from types import FrameType
from typing import Any, Final, NoReturn

from msgspec import msgpack

from raftify.concurrency.event_loop import tune_interpreter
from raftify.concurrency.processes.subprocesses import load_class
from raftify.objects.failures import log_failure
from raftify.objects.processes.channel import blocking_socket, frame, receive
from raftify.objects.processes.code import adopt_defaults, check_effects, load_same_class
from raftify.objects.processes.commands import serve_commands
from raftify.objects.processes.effects_main import close_connections, serve_effects
from raftify.objects.processes.logs import forward_logs, mute_logs
from raftify.objects.processes.memory import MemoryGuard
from raftify.objects.processes.queries import serve_queries
from raftify.objects.processes.template import (
    HEARTBEAT_SECONDS,
    POSITION_BYTES,
    STOP_SIGNALS,
    ChildKind,
    Ending,
    Forked,
    Launch,
    Template,
)
from raftify.objects.state.definition import Definition
from raftify.objects.state.globals import find_reseeders
from raftify.objects.state.jobs.effects import mistake
from raftify.objects.tracing.child import prepare_template

#: Seconds for a child to write its stack.
_STACK_TIMEOUT: Final = 0.5
#: The same for a child with too much memory, which can grow meanwhile.
_MEMORY_STACK_TIMEOUT: Final = 0.1
#: The member gets at most these bytes of a stack.
_STACK_BYTES: Final = 16 << 10
#: The option of Linux's `prctl` that sends a process a signal when its parent ends.
_PR_SET_PDEATHSIG: Final = 1
#: The option that makes a process the parent of its descendants whose own parent has ended.
_PR_SET_CHILD_SUBREAPER: Final = 36
#: The `nice` value for queries and effects. Such a child gets a third of the member's CPU time.
#: With a higher value, a busy program on the same machine could make queries exceed their limit.
_NICENESS: Final = 5
#: The number of descriptors in the request for a child, without the optional one for spans.
_DESCRIPTORS: Final = 4
_SET_TRACE: Final = pdb.Pdb.set_trace

#: The program of each kind of child. It receives the class, `Replica.path`, the channel and the
#: shared position. It runs until the channel raises EOFError or ConnectionError.
_PROGRAMS: Final[dict[ChildKind, Callable[[Definition, Path, socket.socket, memoryview], None]]] = {
    ChildKind.COMMANDS: serve_commands,
    ChildKind.QUERIES: serve_queries,
    ChildKind.EFFECTS: serve_effects,
}


def main(descriptor: int) -> None:
    """Run the template, until the member closes the socket `descriptor`."""
    Template.is_this_process = True
    mute_logs()
    _prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    member = blocking_socket(descriptor)
    with _exit_afterwards():
        launch = msgpack.decode(receive(member), type=Launch)
        try:
            definition = load_same_class(launch.reference, launch.digests, launch.settings)
            adopt_defaults(definition, launch.shapes)
            setup = None if launch.setup is None else load_class(launch.setup)
            check_effects(definition, launch.effects)
        except BaseException as error:  # noqa: BLE001 - a script can also call `sys.exit`
            member.sendall(frame(f"{type(error).__name__}: {error}"))
        else:
            prepare_template(has_api=launch.has_opentelemetry)
            reseeders = find_reseeders()
            _prepare_forks()
            children = _Children(member, definition, launch, reseeders, setup)
            member.sendall(frame(""))
            children.serve()


@contextmanager
def _exit_afterwards() -> Iterator[None]:
    """Exit without the threads and exit handlers of the user's module. They are the member's."""
    try:
        with suppress(EOFError, ConnectionError):
            yield
        os._exit(0)
    except BaseException:  # noqa: BLE001 - it is printed
        traceback.print_exc()
    finally:
        os._exit(1)


def _prepare_forks() -> None:
    """Set up the signals, the output and the garbage collector that each child inherits."""
    # The member has blocked these signals, so none arrives before this point. They get an empty
    # handler, because SIG_IGN would be passed on to the programs that a command starts.
    for name in STOP_SIGNALS:
        signal.signal(signal.Signals[name], _ignore_signal)
        signal.siginterrupt(signal.Signals[name], False)  # noqa: FBT003 - positional only
    signal.signal(signal.SIGUSR2, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(line_buffering=True)  # a killed child cannot flush
    _prctl(_PR_SET_CHILD_SUBREAPER, 1)
    if os.environ.get("PYTHONBREAKPOINT", "") == "":  # other values select no or a remote debugger
        sys.breakpointhook = _refuse_breakpoint
    pdb.Pdb.set_trace = _set_trace  # type: ignore[method-assign, assignment]
    tune_interpreter()
    gc.freeze()  # a collection in a child would copy the shared pages


def _ignore_signal(_number: int, _frame: object) -> None:
    pass


def _let_signals_end_forks() -> None:
    """Give the forks of this child the default actions for the stop signals.

    The end of `with multiprocessing.Pool()` sends SIGTERM to its forks, and waits for their end.
    """
    numbers = [signal.Signals[name] for name in STOP_SIGNALS]
    unblock = partial(signal.pthread_sigmask, signal.SIG_UNBLOCK, numbers)

    def reset() -> None:
        for number in numbers:
            if signal.getsignal(number) is _ignore_signal:
                signal.signal(number, signal.SIG_DFL)
        unblock()

    # The signals are blocked during the fork, because one can arrive before `reset`.
    block = partial(signal.pthread_sigmask, signal.SIG_BLOCK, numbers)
    os.register_at_fork(before=block, after_in_parent=unblock, after_in_child=reset)


def _refuse_breakpoint(*_args: object, **_options: object) -> NoReturn:
    raise mistake(
        "`breakpoint()` and pdb do not work in a child process, which has no terminal: debug this "
        "code in a unit test, or on a Node without `subprocess=True`"
    )


def _set_trace(debugger: pdb.Pdb, frame: FrameType | None = None, **options: Any) -> None:
    """Replaces `Pdb.set_trace`. A remote debugger has another input, so it still works."""
    if debugger.stdin is sys.stdin:
        _refuse_breakpoint()
    _SET_TRACE(debugger, frame or sys._getframe(1), **options)


@dataclass(slots=True, eq=False)
class _Child:
    """The template's descriptors of one child."""

    kind: ChildKind
    channel: socket.socket
    control: socket.socket
    #: The descriptor of the shared file.
    file: int
    #: The write end of the pipe whose end kills the process group of the child, or -1.
    pipe: int = -1
    #: Its read end. Linux sends the signal only while it is open, and the child can end first.
    pipe_input: int = -1
    #: The child has got SIGUSR2.
    is_ending: bool = False
    #: See `Ending.memory`.
    memory: tuple[int, int] | None = None
    #: The time of the monotonic clock at which the child gets SIGKILL.
    kill_at: float = math.inf

    def answer(self, message: Forked | Ending) -> None:
        with suppress(OSError):  # the member does not wait for the answer
            self.control.sendall(frame(message))

    def close(self) -> None:
        self.channel.close()
        self.control.close()
        os.close(self.file)
        if self.pipe >= 0:
            os.close(self.pipe)
            os.close(self.pipe_input)


class _Children:
    """Forks and kills the children."""

    def __init__(
        self,
        member: socket.socket,
        definition: Definition,
        launch: Launch,
        reseeders: list[Callable[[], object]],
        setup: Callable[[], object] | None,
    ) -> None:
        self._member = member
        self._definition = definition
        self._records = Path(os.fsdecode(launch.records))
        self._guard = MemoryGuard(launch.memory_limit)
        self._reseeders = reseeders
        self._setup = setup
        #: The children that have not ended, by their process ids.
        self._children: dict[int, _Child] = {}
        #: The time of the monotonic clock for the next heartbeat.
        self._heartbeat_at = 0.0
        # Each signal writes a byte to this pipe, so the end of a child ends the wait in `serve`.
        self._signal_input, self._signal_output = os.pipe()
        os.set_blocking(self._signal_output, False)
        signal.set_wakeup_fd(self._signal_output, warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, lambda *_: None)

    def serve(self) -> None:
        """Follow the member's requests until it closes its socket. Then kill all children."""
        try:
            while True:
                self._send_heartbeat()
                readable = self._wait()
                if self._signal_input in readable:
                    os.read(self._signal_input, 4096)
                self._reap()
                for pid, child in self._children.items():
                    if child.control.fileno() in readable:
                        self._end(pid, _STACK_TIMEOUT)
                    elif time.monotonic() >= child.kill_at:
                        _kill_group(pid)
                        child.kill_at = math.inf
                if time.monotonic() >= self._guard.check_at:
                    self._check_memory()
                if self._member.fileno() in readable and not self._receive_request():
                    return
        finally:
            for pid in self._children:
                _kill_group(pid)
            for pid in self._children:
                with suppress(ChildProcessError):
                    while True:
                        os.waitpid(-pid, 0)

    def _receive_request(self) -> bool:
        """Fork a child. Return False if the member has closed its socket instead."""
        kind, descriptors, _, _ = socket.recv_fds(self._member, 1, _DESCRIPTORS + 1)
        if len(descriptors) >= _DESCRIPTORS:
            self._fork(ChildKind(kind), *descriptors)
        else:  # this process has too many open files
            for descriptor in descriptors:
                os.close(descriptor)
        return bool(kind)

    def _send_heartbeat(self) -> None:
        if (now := time.monotonic()) >= self._heartbeat_at:
            self._heartbeat_at = now + HEARTBEAT_SECONDS
            with suppress(BlockingIOError):  # the member is paused, and has enough of them
                self._member.send(frame(None), socket.MSG_DONTWAIT)

    def _wait(self) -> set[int]:
        """Wait for an event, or until something is due. Return the readable descriptors."""
        children = self._children.values()
        poll = select.poll()
        poll.register(self._member, select.POLLIN)
        poll.register(self._signal_input, select.POLLIN)
        for child in children:
            if not child.is_ending:
                poll.register(child.control, select.POLLIN)
        due = min(
            [self._heartbeat_at, self._guard.check_at, *(child.kill_at for child in children)]
        )
        milliseconds = max(due - time.monotonic(), 0) * 1000
        return {descriptor for descriptor, _ in poll.poll(milliseconds)}

    def _reap(self) -> None:
        """Report each child that has ended, and remove the zombies of all other processes."""
        with suppress(ChildProcessError):
            while (ended := os.waitpid(-1, os.WNOHANG))[0]:
                pid, status = ended
                if (child := self._children.pop(pid, None)) is None:
                    continue
                with suppress(OSError):  # usually, the group has no other process
                    os.killpg(pid, signal.SIGKILL)
                stack = os.pread(child.file, _STACK_BYTES, POSITION_BYTES).decode(errors="replace")
                child.answer(Ending(os.waitstatus_to_exitcode(status), stack, memory=child.memory))
                with suppress(OSError):
                    # A fork of the child can have a copy of the socket, so closing is not enough.
                    child.channel.shutdown(socket.SHUT_RDWR)
                child.close()

    def _end(self, pid: int, seconds: float) -> None:
        """Let the child write its stack and end. It gets SIGKILL after `seconds`."""
        child = self._children[pid]
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGUSR2)
        child.is_ending = True
        child.kill_at = time.monotonic() + seconds

    def _check_memory(self) -> None:
        running = {pid: child for pid, child in self._children.items() if not child.is_ending}
        commands = [pid for pid, child in running.items() if child.kind is ChildKind.COMMANDS]
        for pid, size in self._guard.find_victims(running, commands).items():
            running[pid].memory = (size, self._guard.budget)
            self._end(pid, _MEMORY_STACK_TIMEOUT)

    def _fork(self, kind: ChildKind, channel: int, control: int, file: int, *logs: int) -> None:
        child = _Child(kind, blocking_socket(channel), blocking_socket(control), file)
        template = os.getpid()
        with ExitStack() as only_for_child:
            for descriptor in logs:
                only_for_child.callback(os.close, descriptor)
            try:
                child.pipe_input, child.pipe = os.pipe()
                pid = os.fork()
            except OSError as error:
                child.answer(Forked(errno=error.errno or errno.EAGAIN))
                child.close()
                return
            if pid == 0:
                self._run_child(child, template, logs)
        with suppress(OSError):
            os.setpgid(pid, pid)  # the child does the same, but it may not have run yet
        self._children[pid] = child
        self._guard.check_at = 0.0  # the interval depends on the number of children
        child.answer(Forked(pid))

    def _run_child(self, child: _Child, template: int, logs: Sequence[int]) -> NoReturn:
        """Run the program of a new child. This is called in the child."""
        try:
            os.lseek(child.file, POSITION_BYTES, os.SEEK_SET)
            self._close_in_child(child)
            _end_with_template(child.pipe_input)
            # If the template has ended before that call, no signal would end this child.
            if os.getppid() == template:
                _let_signals_end_forks()
                _write_stack_at_end(child)
                self._set_up(child.kind, logs)
                if self._setup is not None:
                    _write_stack_at_end(child)  # the setup can have replaced the handlers
                    child.channel.sendall(frame(None))
                self._limit_child(child.kind)
                for reseed in self._reseeders:
                    reseed()
                position = memoryview(mmap.mmap(child.file, POSITION_BYTES)).cast("q")
                _PROGRAMS[child.kind](self._definition, self._records, child.channel, position)
        except (EOFError, ConnectionError):
            os._exit(0)
        except BaseException:  # noqa: BLE001 - it must not return to the loop of the template
            os.write(child.file, traceback.format_exc().encode(errors="replace")[-4096:])
        finally:
            os._exit(1)

    def _set_up(self, kind: ChildKind, logs: Sequence[int]) -> None:
        """Call `child_setup`, and then replace the log handlers, which the member has, too."""
        if kind is ChildKind.EFFECTS:
            close_connections()  # first, so that those of `child_setup` stay open
        failure = None
        try:
            if self._setup is not None:
                self._setup()
        except BaseException as error:  # noqa: BLE001 - monitoring must not stop the commands
            failure = error
        forward_logs(*map(blocking_socket, logs))
        if failure is not None:
            log_failure("the setup function of a child process", failure)

    def _limit_child(self, kind: ChildKind) -> None:
        """Set the priority of this child for the CPU and for memory."""
        is_for_commands = kind is ChildKind.COMMANDS
        with suppress(OSError):
            # If other programs exhaust the memory, the kernel kills the highest score first.
            Path("/proc/self/oom_score_adj").write_text("900" if is_for_commands else "1000")
        if is_for_commands or kind is ChildKind.QUERIES:
            self._guard.limit_allocations()
        if not is_for_commands:
            with suppress(OSError):  # a sandbox can forbid it
                os.nice(_NICENESS)

    def _close_in_child(self, child: _Child) -> None:
        """Close the descriptors that only the template needs, and hide the others from programs."""
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        os.close(self._signal_input)
        os.close(self._signal_output)
        self._member.close()
        for other in self._children.values():
            other.close()
        child.control.close()
        os.close(child.pipe)
        os.set_inheritable(child.file, False)  # noqa: FBT003 - positional only


def _write_stack_at_end(child: _Child) -> None:
    """Write the stack after a crash and after SIGUSR2. The signal then ends the process.

    These handlers need no GIL, so they also work in C code that holds it.
    """
    faulthandler.enable(child.file, all_threads=False)
    # A plain effect runs on another thread than the one that gets the signal.
    has_threads = child.kind is ChildKind.EFFECTS
    faulthandler.register(signal.SIGUSR2, child.file, has_threads, chain=True)


def _prctl(option: int, value: int) -> None:
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(option, ctypes.c_ulong(value))


def _end_with_template(pipe: int) -> None:
    """Start a process group. Let Linux kill it when the template ends, which closes the pipe."""
    os.setpgid(0, 0)
    # This also works if the code of the class closes the pipe, but only for the child itself.
    _prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    if sys.platform == "linux":
        import fcntl  # noqa: PLC0415 - Windows does not have it

        with suppress(OSError):  # a sandbox can lack these calls
            fcntl.fcntl(pipe, fcntl.F_SETOWN, -os.getpid())
            fcntl.fcntl(pipe, fcntl.F_SETSIG, signal.SIGKILL)
            fcntl.fcntl(pipe, fcntl.F_SETFL, os.O_ASYNC)


def _kill_group(pid: int) -> None:
    """Kill a child that is not reaped yet, and its programs."""
    for kill in (os.killpg, os.kill):  # the child can have left its group
        with suppress(OSError):
            kill(pid, signal.SIGKILL)
