"""The program of the template process, which forks the children. `template.py` has the messages.

The template imports the class, and then waits for three events: the request for a new child, the
request to kill one, and the end of one. It never waits for a single child, so a child that does not
end delays no other.

For example, the member asks the template to kill a child that holds the GIL. The template sends
SIGUSR2. The child writes its stack to its shared file, and the same signal then ends it. As a
fallback, the template sends SIGKILL after 0.5 s. It answers with the exit code and the stack.

Invariants:

- The template calls no method of the class, and opens neither the store nor gRPC.
- A child keeps no descriptor of the template or of another child.
- Each child seeds the random generators again (`state/globals.py`).
- A child opens the store only for reading. On Linux, it limits itself to about half of the memory
  of the machine or container, unless the process has a limit already.
- All these processes ignore SIGINT, SIGTERM and SIGHUP, so they run until the member has stopped.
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
import select
import signal
import socket
import sys
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NoReturn

from msgspec import msgpack

from raftify.concurrency.event_loop import tune_interpreter
from raftify.objects.processes.channel import blocking_socket, frame, receive
from raftify.objects.processes.code import load_same_class
from raftify.objects.processes.commands import serve_commands
from raftify.objects.processes.logs import forward_logs, mute_logs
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

#: Seconds for a child to write its stack.
_STACK_TIMEOUT: Final = 0.5
#: The member gets at most these bytes of a stack.
_STACK_BYTES: Final = 16 << 10
#: The option of Linux's `prctl` that sends a process a signal when its parent ends.
_PR_SET_PDEATHSIG: Final = 1
#: The memory limit of a container, below /sys/fs/cgroup, for cgroups v2 and v1.
_MEMORY_LIMIT_FILES: Final = ("memory.max", "memory/memory.limit_in_bytes")

#: The program of each kind of child. It receives the class, `Replica.path`, the channel and the
#: shared position. It runs until the channel raises EOFError or ConnectionError.
_PROGRAMS: Final[dict[ChildKind, Callable[[Definition, Path, socket.socket, memoryview], None]]] = {
    ChildKind.COMMANDS: serve_commands,
}


def main(descriptor: int) -> NoReturn:
    """Run the template, until the member closes the socket `descriptor`."""
    Template.is_this_process = True
    mute_logs()
    _end_with_parent()
    member = blocking_socket(descriptor)
    with suppress(EOFError, ConnectionError):
        launch = msgpack.decode(receive(member), type=Launch)
        try:
            definition = load_same_class(launch.reference, launch.digests, launch.settings)
        except BaseException as error:  # noqa: BLE001 - a script can also call `sys.exit`
            member.sendall(frame(f"{type(error).__name__}: {error}"))
        else:
            reseeders = find_reseeders()
            _prepare_forks()
            children = _Children(member, definition, Path(os.fsdecode(launch.records)), reseeders)
            member.sendall(frame(""))
            children.serve()
    os._exit(0)  # threads and exit handlers of the user's module belong to the member


def _prepare_forks() -> None:
    """Set up the signals, the output and the garbage collector that each child inherits."""
    # The member has blocked these signals, so none arrives before this point. They get an empty
    # handler, because SIG_IGN would be passed on to the programs that a command starts.
    for name in STOP_SIGNALS:
        signal.signal(signal.Signals[name], lambda *_: None)
        signal.siginterrupt(signal.Signals[name], False)  # noqa: FBT003 - positional only
    signal.signal(signal.SIGUSR2, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(line_buffering=True)  # a killed child cannot flush
    tune_interpreter()
    gc.freeze()  # a collection in a child would copy the shared pages


@dataclass(slots=True, eq=False)
class _Child:
    """The template's descriptors of one child."""

    channel: socket.socket
    control: socket.socket
    #: The descriptor of the shared file.
    file: int
    #: The member has asked for the end of the child.
    is_ending: bool = False
    #: The time of the monotonic clock at which the child gets SIGKILL.
    kill_at: float = math.inf

    def answer(self, message: Forked | Ending) -> None:
        with suppress(OSError):  # the member does not wait for the answer
            self.control.sendall(frame(message))

    def close(self) -> None:
        self.channel.close()
        self.control.close()
        os.close(self.file)


class _Children:
    """Forks and kills the children."""

    def __init__(
        self,
        member: socket.socket,
        definition: Definition,
        records: Path,
        reseeders: list[Callable[[], object]],
    ) -> None:
        self._member = member
        self._definition = definition
        self._records = records
        self._reseeders = reseeders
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
                for pid, child in list(self._children.items()):
                    self._check(pid, child, must_end=child.control.fileno() in readable)
                if self._member.fileno() in readable:
                    kind, descriptors, _, _ = socket.recv_fds(self._member, 1, 4)
                    if not kind:
                        return
                    self._fork(ChildKind(kind), *descriptors)
        finally:
            for pid in self._children:
                os.kill(pid, signal.SIGKILL)
            for pid in self._children:
                os.waitpid(pid, 0)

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
        due = min([self._heartbeat_at, *(child.kill_at for child in children)])
        milliseconds = max(due - time.monotonic(), 0) * 1000
        return {descriptor for descriptor, _ in poll.poll(milliseconds)}

    def _check(self, pid: int, child: _Child, *, must_end: bool) -> None:
        """Report the end of the child, or send it the signal that is due."""
        has_ended, status = os.waitpid(pid, os.WNOHANG)
        if has_ended:
            del self._children[pid]
            stack = os.pread(child.file, _STACK_BYTES, POSITION_BYTES).decode(errors="replace")
            child.answer(Ending(os.waitstatus_to_exitcode(status), stack))
            with suppress(OSError):
                # A fork of the child can have a copy of the socket, so closing is not sufficient.
                child.channel.shutdown(socket.SHUT_RDWR)
            child.close()
        elif must_end:
            os.kill(pid, signal.SIGUSR2)
            child.is_ending = True
            child.kill_at = time.monotonic() + _STACK_TIMEOUT
        elif time.monotonic() >= child.kill_at:
            os.kill(pid, signal.SIGKILL)
            child.kill_at = math.inf

    def _fork(self, kind: ChildKind, channel: int, control: int, file: int, logs: int) -> None:
        child = _Child(blocking_socket(channel), blocking_socket(control), file)
        template = os.getpid()
        try:
            pid = os.fork()
        except OSError as error:
            child.answer(Forked(errno=error.errno or errno.EAGAIN))
            child.close()
            os.close(logs)
            return
        if pid == 0:
            self._run_child(kind, child, template, logs)
        os.close(logs)
        self._children[pid] = child
        child.answer(Forked(pid))

    def _run_child(self, kind: ChildKind, child: _Child, template: int, logs: int) -> NoReturn:
        """Run the program of a new child. This is called in the child."""
        try:
            os.lseek(child.file, POSITION_BYTES, os.SEEK_SET)
            self._close_in_child(child)
            _end_with_parent()
            # If the template has ended before `_end_with_parent`, no signal would end this child.
            if os.getppid() == template:
                _limit_memory()
                forward_logs(socket.socket(fileno=logs))
                for reseed in self._reseeders:
                    reseed()
                # Write the stack after a crash and after SIGUSR2. These handlers need no GIL, so
                # they also work in C code that holds it. After the handler, the signal ends the
                # process.
                faulthandler.enable(child.file, all_threads=False)
                faulthandler.register(signal.SIGUSR2, child.file, all_threads=False, chain=True)
                position = memoryview(mmap.mmap(child.file, POSITION_BYTES)).cast("q")
                _PROGRAMS[kind](self._definition, self._records, child.channel, position)
        except (EOFError, ConnectionError):
            os._exit(0)
        except BaseException:  # noqa: BLE001 - it must not return to the loop of the template
            os.write(child.file, traceback.format_exc().encode(errors="replace")[-4096:])
        finally:
            os._exit(1)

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
        os.set_inheritable(child.file, False)  # noqa: FBT003 - positional only


def _end_with_parent() -> None:
    """Let Linux kill this process when its parent ends.

    On other systems, the template ends itself and its children when the member's socket is closed.
    """
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)


def _limit_memory() -> None:
    """Let a command fail with MemoryError when it has half of the memory, on Linux.

    If the memory is exhausted earlier, the kernel kills this process first, because of its OOM
    score. The score alone is not sufficient, because Kubernetes then kills all processes of the
    container.
    """
    import resource  # noqa: PLC0415 - Windows does not have it

    with suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text("1000")
    memory = os.sysconf("SC_PHYS_PAGES") * mmap.PAGESIZE
    for name in _MEMORY_LIMIT_FILES:
        with suppress(OSError, ValueError):  # "max" means no limit
            memory = min(memory, int(Path("/sys/fs/cgroup", name).read_text()))
    with suppress(OSError):
        # The sixth number is the size of the data and the stack, in pages.
        used = int(Path("/proc/self/statm").read_text().split()[5]) * mmap.PAGESIZE
        soft, hard = resource.getrlimit(resource.RLIMIT_DATA)
        if soft == resource.RLIM_INFINITY:
            resource.setrlimit(resource.RLIMIT_DATA, (used + memory // 2, hard))
