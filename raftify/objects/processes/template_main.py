"""The program of the template process, and of the children that it forks to run commands.

With `subprocess=True`, a child process runs the `Executor`. `template.py` and `commands.py` are the
member's side. A child that is killed must be replaced quickly, and by one with the same code. A new
interpreter would need seconds for its imports, and after a deploy it would import other files. A
fork of the member is unsafe, because gRPC and LMDB do not survive it. So a template process imports
the class once, and forks each child from that state in milliseconds (decision 38). The messages
are::

    member -> template    `Launch`; the answer is "" or the reason why the class is unusable
                          a byte with a socket: fork a child that serves this socket
                          a byte: end the child; the answer is `Ending`
    member -> child       `ExecutorJob`; the answer is `JobReply`

For example, a command exceeds its time limit, and the member asks the template to end the child.
The template sends SIGUSR2. The child writes its stack to a pipe, and the same signal then ends it.
As a fallback, the template sends SIGKILL when the pipe is closed or has been silent for 0.5 s. It
answers with the exit code and the stack. The member asks for a new child.

A child writes the index of its running request to shared memory, so that the member knows which
command hangs or has crashed. After two idle seconds, the child closes the store until the next job.

Invariants:

- The template runs no command, opens neither the store nor gRPC, and has one child at a time.
- The template refuses a class whose fields, types or version differ from the member's. It also
  compares the bytecode of the commands, but not that of the functions that they call. It refuses
  other decimal settings, and other values of the globals that the commands read.
- Each child seeds the random generators again (`globals.py`).
- A child opens the store only for reading. On Linux, it limits itself to about half of the memory
  of the machine or container, unless the process has a limit already.
- Both processes ignore SIGINT, SIGTERM and SIGHUP, so commands run until the member has stopped.
- Both processes end with the member. On Linux, the kernel kills each of them when its parent ends
  (PR_SET_PDEATHSIG). On other systems, the template sees that the member's socket is closed. It
  then kills its child, and exits.
"""

from __future__ import annotations

import ctypes
import faulthandler
import gc
import inspect
import io
import logging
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
from hashlib import sha256
from pathlib import Path
from types import CodeType
from typing import Final, NoReturn

from msgspec import Struct, msgpack

from raftify.concurrency.event_loop import tune_interpreter
from raftify.concurrency.subprocesses import ClassReference, load_class
from raftify.errors import ConfigError, StorageCorrupted, StorageError
from raftify.errors.logs import configure_logs
from raftify.objects.leader.executor import Batch, Executor, ExecutorJob
from raftify.objects.processes.globals import find_reseeders, settings_of
from raftify.objects.state.definition import Definition, definition_of
from raftify.objects.store.directory import open_readers
from raftify.objects.store.records import FileId, StoreReader

#: A message begins with its length, in this number of bytes.
LENGTH_BYTES: Final = 8
#: A terminal or a service manager sends these signals to all processes of a program. The template
#: and the child ignore them, because the member needs its child until it has stopped.
STOP_SIGNALS: Final = ("SIGINT", "SIGTERM", "SIGHUP")
#: Seconds for a child to write its stack.
_STACK_TIMEOUT: Final = 0.5
#: An idle child closes the store after these seconds, so that a replaced file frees its space.
_IDLE_SECONDS: Final = 2.0
#: The option of Linux's `prctl` that sends a process a signal when its parent ends.
_PR_SET_PDEATHSIG: Final = 1
#: The memory limit of a container, below /sys/fs/cgroup, for cgroups v2 and v1.
_MEMORY_LIMIT_FILES: Final = ("memory.max", "memory/memory.limit_in_bytes")

#: True in the template and its children.
is_child = False


class Launch(Struct):
    """The first message to the template: which class it imports, and how it logs.

    Attributes:
        digests: the result of `digests_of` in the member.
        records: `Replica.path`, as bytes.
        settings: the result of `settings_of` in the member.
    """

    reference: ClassReference
    digests: dict[str, bytes]
    records: bytes
    log_level: int = logging.WARNING
    logs_json: bool = False
    settings: dict[str, bytes] = {}


class Ending(Struct):
    """The exit code of a child, which is negative for a signal, and its last stack."""

    code: int
    stack: str = ""


class JobReply(Struct, array_like=True):
    """The batch of a job, or the message of a StorageError. `is_damage` means StorageCorrupted."""

    batch: Batch | None
    error: str = ""
    is_damage: bool = False


def frame(message: object) -> bytes:
    """Return the encoded `message`, with its length in front."""
    data = msgpack.encode(message)
    return len(data).to_bytes(LENGTH_BYTES) + data


def digests_of(definition: Definition) -> dict[str, bytes]:
    """Return what two processes compare to find out whether they have the same class."""
    # `Shape.name` is a hash of the fields, the types and the version of the class. It omits the
    # defaults, because a default such as `datetime.now()` differs in each process.
    digests = {"the shape of the data": definition.shape.name.encode()}
    for name, method in definition.commands.items():
        code = getattr(inspect.unwrap(method.function), "__code__", None)
        # pytest rewrites `assert` only in the member's process, so such bytecode always differs.
        if code is not None and "@pytest_ar" not in code.co_names:
            digests[f"the command {name}"] = sha256(_describe(code).encode()).digest()
    return digests


def _describe(value: object) -> str:
    """Return a text for bytecode or one of its constants that is equal in each process."""
    if isinstance(value, CodeType):
        return repr([value.co_code, value.co_names, *map(_describe, value.co_consts)])
    return repr(sorted(map(repr, value)) if isinstance(value, frozenset) else value)


# -- the template ---------------------------------------------------------------------------


def main(control_descriptor: int, position_descriptor: int) -> NoReturn:
    """Run the template, until the member closes its socket.

    Args:
        control_descriptor: the socket to the member.
        position_descriptor: a file that the member also maps, for `Executor.position`.
    """
    global is_child  # noqa: PLW0603 - a property of the process
    is_child = True
    _end_with_parent()
    control = socket.socket(fileno=control_descriptor)
    control.set_inheritable(False)
    position = memoryview(mmap.mmap(position_descriptor, 0)).cast("q")
    os.close(position_descriptor)
    with suppress(EOFError, ConnectionError):
        launch = msgpack.decode(_receive(control), type=Launch)
        try:
            definition = _load(launch)
        except BaseException as error:  # noqa: BLE001 - a script can also call `sys.exit`
            control.sendall(frame(f"{type(error).__name__}: {error}"))
        else:
            configure_logs(launch.log_level, as_json=launch.logs_json)
            reseeders = find_reseeders()
            _prepare_forks()
            control.sendall(frame(""))
            path = Path(os.fsdecode(launch.records))
            while descriptors := socket.recv_fds(control, 1, 1)[1]:
                executor = _ChildExecutor(definition, path, position)
                _run_child(control, descriptors[0], executor, reseeders)
    os._exit(0)  # threads and exit handlers of the user's module belong to the member


def _load(launch: Launch) -> Definition:
    """Import the class. Raise ConfigError if it differs from the member's class."""
    definition = definition_of(load_class(launch.reference))
    digests = digests_of(definition)
    for part, digest in launch.digests.items():
        if digests.get(part) != digest:
            raise ConfigError(f"{part} differs from that in the running program: restart it")
    # A global that only one process has is no wrong value: its use raises NameError.
    for name, digest in settings_of(definition).items():
        if launch.settings.get(name, digest) != digest:
            raise ConfigError(
                f"a command reads {name}, which has another value after the import than in the "
                "running program. Set it during the import, for example from an environment "
                "variable, or keep it in a field. If each process may have another value, return "
                "it from a function with `functools.cache`"
            )
    return definition


def _prepare_forks() -> None:
    """Set up the signals, the output and the garbage collector that each child inherits."""
    # The member has blocked these signals, so none arrives before this point. They get an empty
    # handler, because SIG_IGN would be passed on to the programs that a command starts.
    for name in STOP_SIGNALS:
        signal.signal(signal.Signals[name], lambda *_: None)
        signal.siginterrupt(signal.Signals[name], False)  # noqa: FBT003 - positional only
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    signal.signal(signal.SIGUSR2, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(line_buffering=True)  # a killed child cannot flush
    tune_interpreter()
    gc.freeze()  # a collection in a child would copy the shared pages


def _run_child(
    control: socket.socket,
    channel: int,
    executor: _ChildExecutor,
    reseeders: list[Callable[[], object]],
) -> None:
    """Fork a child, and end it when the member asks for that or is gone."""
    (stack_input, stack_output) = os.pipe()
    template = os.getpid()
    if (child := os.fork()) == 0:
        try:
            control.close()
            _end_with_parent()
            # If the template has ended before `_end_with_parent`, no signal would end this child.
            if os.getppid() == template:
                _limit_memory()
                for reseed in reseeders:
                    reseed()
                # Write the stack after a crash and after SIGUSR2. These handlers need no GIL, so
                # they also work in C code that holds it. After the handler, the signal ends the
                # process.
                faulthandler.enable(stack_output, all_threads=False)
                faulthandler.register(signal.SIGUSR2, stack_output, all_threads=False, chain=True)
                executor.serve(socket.socket(fileno=channel))
        except (EOFError, ConnectionError):
            os._exit(0)
        except BaseException:  # noqa: BLE001 - it must not return to the loop of the template
            os.write(stack_output, traceback.format_exc().encode(errors="replace")[-4096:])
        finally:
            os._exit(1)
    os.close(channel)
    os.close(stack_output)
    stack = b""
    try:
        if control.recv(1):
            os.kill(child, signal.SIGUSR2)
            while _is_readable(stack_input, _STACK_TIMEOUT) and (
                data := os.read(stack_input, 4096)
            ):
                stack += data
    finally:
        os.kill(child, signal.SIGKILL)
        code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        os.close(stack_input)
    control.sendall(frame(Ending(code, stack.decode(errors="replace"))))


def _end_with_parent() -> None:
    """Let Linux kill this process when its parent ends.

    On other systems, the template ends itself and its child when the member's socket is closed.
    """
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)


def _is_readable(descriptor: int, timeout: float) -> bool:
    poll = select.poll()
    poll.register(descriptor, select.POLLIN)
    return bool(poll.poll(timeout * 1000))


def _receive(channel: socket.socket) -> bytearray:
    return _read(channel, int.from_bytes(_read(channel, LENGTH_BYTES)))


def _read(channel: socket.socket, size: int) -> bytearray:
    data = bytearray()
    while len(data) < size:
        if not (part := channel.recv(size - len(data))):
            raise EOFError
        data += part
    return data


# -- a child --------------------------------------------------------------------------------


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


class _ChildExecutor(Executor):
    """The executor of a child. It reads the member's file.

    Its `position` is in shared memory, so the member can read it while a command holds the GIL, and
    after a crash.
    """

    def __init__(self, definition: Definition, records: Path, shared: memoryview) -> None:
        self._records = records
        self._shared = shared
        self._readers = open_readers(records)
        #: The file that the running job names.
        self._file = FileId()
        super().__init__(definition, self._new_reader, time.monotonic)

    @property
    def position(self) -> int:
        return self._shared[0]

    @position.setter
    def position(self, value: int) -> None:
        self._shared[0] = value

    def _new_reader(self) -> StoreReader:
        return self._readers(self._file)

    def serve(self, channel: socket.socket) -> NoReturn:
        """Answer the member's jobs, until the socket raises EOFError or ConnectionError."""
        channel.set_inheritable(False)
        decode = msgpack.Decoder(ExecutorJob).decode
        while True:
            if not _is_readable(channel.fileno(), _IDLE_SECONDS):
                # Drop the open file. The next job opens the current one.
                self._readers = open_readers(self._records)
                gc.collect()
            job = decode(_receive(channel))
            self._file = job.file
            try:
                reply = JobReply(self.run(job))
            except StorageError as error:
                reply = JobReply(None, str(error), isinstance(error, StorageCorrupted))
            channel.sendall(frame(reply))
            if reply.batch is None:
                gc.collect()  # the traceback of the error keeps the damaged file open
