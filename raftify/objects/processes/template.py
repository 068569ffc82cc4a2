"""Template and Child: the member's side of its other processes.

A child that is killed must be replaced quickly, and by one with the same code. A new interpreter
would need seconds for its imports, and after a deploy it would import other files. A fork of the
member is unsafe, because gRPC and LMDB do not survive it. So a template process imports the class
once, and forks each child from that state in milliseconds (decision 38). `template_main.py` is its
program.

`Template.start` runs a new interpreter, and waits until it has imported the class. `Template.fork`
returns a `Child`. If the template has ended, it first starts a new one. The messages are::

    member -> template    `Launch`; the answer is "" or the reason why the class is unusable
                          a `ChildKind` with four descriptors: fork a child

The first descriptor is the *channel*, a socket between the member and the child. The second is the
*control socket* of this child, between the member and the template. The third is a file that all
three processes share. It has the position of the child's running request, followed by its stack.
The fourth is the socket for the child's log records (`logs.py`). The control socket carries::

    template -> member    `Forked` after the fork, and `Ending` after the end of the child
    member -> template    any message, or the end of the socket: kill the child

For example, a command exceeds its time limit, and the member calls `Child.end`. The template lets
the child write its stack, kills it, and answers with the exit code and the stack.

Invariants:

- The files of the program are checked before and after the import (`code.py`).
- One start of a template is in progress at a time. The children end with their template.
- The channel of a child is closed when the child has ended, also if its own children still run.
- The environment of the template lacks the variables with the cluster's secret.
"""

from __future__ import annotations

import asyncio
import mmap
import os
import signal
import socket
import subprocess
import sys
import tempfile
from contextlib import ExitStack, suppress
from enum import Enum
from typing import BinaryIO, Final

from msgspec import Struct, msgpack

from raftify.concurrency.subprocesses import ClassReference
from raftify.concurrency.tasks import run_shielded
from raftify.errors import ConfigError
from raftify.errors.failures import log_stack
from raftify.errors.tracebacks import parse_stack
from raftify.objects.leader.executor import IDLE
from raftify.objects.processes.channel import Channel
from raftify.objects.processes.code import ClassCode
from raftify.objects.processes.logs import ChildLogs
from raftify.objects.state.globals import settings_of
from raftify.objects.store.replica import Replica
from raftify.raft.config.protection import SECRET_VARIABLES

#: A terminal or a service manager sends these signals to all processes of a program. The template
#: and the children ignore them, because the member needs them until it has stopped.
STOP_SIGNALS: Final = ("SIGINT", "SIGTERM", "SIGHUP")
#: The bytes at the start of the shared file of a child, which hold its position.
POSITION_BYTES: Final = 8
#: Seconds for the import of the class.
_START_TIMEOUT: Final = 120.0
#: Seconds for the template's answer after a fork, or after the request to kill a child.
_ANSWER_TIMEOUT: Final = 10.0
#: Seconds for the exit of the template, before it is killed.
_STOP_TIMEOUT: Final = 1.0
#: The program of the template. Its arguments are a descriptor, and the member's `sys.path`.
_PROGRAM: Final = (
    "import sys; sys.path[:] = sys.argv[2:]; "
    "from raftify.objects.processes.template_main import main; main(int(sys.argv[1]))"
)


class ChildKind(Enum):
    """What a child runs."""

    COMMANDS = b"c"


class Launch(Struct):
    """The first message to the template: which class it imports.

    Attributes:
        digests: the result of `digests_of` in the member.
        records: `Replica.path`, as bytes.
        settings: the result of `settings_of` in the member.
    """

    reference: ClassReference
    digests: dict[str, bytes]
    records: bytes
    settings: dict[str, bytes] = {}


class Forked(Struct):
    """The process id of a new child, or the `errno` of a failed fork."""

    pid: int = 0
    errno: int = 0


class Ending(Struct):
    """The exit code of a child, which is negative for a signal, and its last stack."""

    code: int
    stack: str = ""

    @property
    def cause(self) -> str:
        """The signal or the exit code, for a message."""
        with suppress(ValueError):
            return f"the signal {signal.Signals(-self.code).name}"
        return f"the exit code {self.code}"

    def log(self, label: str, *, timeout: str = "") -> str:
        """Log one error with the stack. Its repetitions are limited (`errors/failures.py`).

        Args:
            label: names the function that was running, such as "Shop.buy" or "the effect charge".
            timeout: the message if the member has killed the child after a time limit.

        Returns:
            The place in the user's code, such as "shop.py:12", or "".
        """
        error: OSError = TimeoutError(timeout)
        if not timeout:
            error = ChildProcessError(f"the process of {label} has ended with {self.cause}")
            if self.stack.startswith("Traceback"):  # an exception outside of the user's code
                error.add_note(self.stack.splitlines()[-1])
        return log_stack(label, error, parse_stack(self.stack))


class Child:
    """A child process. Call `end` or `close`, also if the process has ended by itself.

    Attributes:
        channel: the socket to the child. `receive` raises after the end of the child.
    """

    def __init__(self, pid: int, channel: Channel, control: Channel, shared: memoryview) -> None:
        self.pid = pid
        self.channel = channel
        self._control = control
        self._shared = shared

    @property
    def position(self) -> int:
        """The index of the running request, or `IDLE`. It is also valid after the end."""
        return self._shared[0]

    async def end(self) -> Ending:
        """Kill the child if it still runs, and wait for its end. A cancelled call kills it, too."""
        try:
            self._control.send(None)
            async with asyncio.timeout(_ANSWER_TIMEOUT):
                return msgpack.decode(await self._control.receive(), type=Ending)
        except (EOFError, OSError):  # the template has ended, or does not answer
            return Ending(-signal.SIGKILL)
        finally:
            self.close()

    def close(self) -> None:
        """Let the template kill the child, and do not wait for that."""
        # A fork of the program can have a copy of the socket, so closing is not sufficient.
        self._control.send(None)
        self._control.close()
        self.channel.close()
        # Keep only a copy, because the mapping has a descriptor.
        self._shared = memoryview(bytes(self._shared)).cast("q")


class Template:
    """Starts and ends the template process, and through it the children."""

    #: True in the template process and its children.
    is_this_process = False

    def __init__(self, code: ClassCode, replica: Replica) -> None:
        assert replica.path is not None
        self._code = code
        records = os.fsencode(replica.path)
        # A module can create its `Node` before `main` assigns the settings, so read them only now.
        settings = settings_of(code.definition)
        self._launch = Launch(code.reference, code.digests, records, settings)
        self._logs = ChildLogs()
        self._process: subprocess.Popen[bytes] | None = None
        #: The socket to the template. The single bytes and the descriptors are sent on it directly.
        self._socket: socket.socket | None = None
        #: A duplicate of that socket, for the messages.
        self._channel: Channel | None = None
        #: Is held during a fork, so that only one caller replaces a template that has ended.
        self._lock = asyncio.Lock()

    async def start(self) -> None:
        """Start the process, and wait until it has imported the class.

        Raises:
            ConfigError: it cannot import the class, or has found other code.
            OSError: the system cannot start a process.
        """
        if Template.is_this_process:
            raise ConfigError(
                "its module starts a node when it is imported: move the class to its own module"
            )
        self._code.check_files()
        self._socket, other = socket.socketpair()
        with other:
            self._process = _spawn(other.fileno(), self._code.reference["path"])
        self._channel = await Channel.open(self._socket)
        self._channel.send(self._launch)
        try:
            async with asyncio.timeout(_START_TIMEOUT):
                problem = msgpack.decode(await self._channel.receive(), type=str)
        except TimeoutError:
            problem = f"the import did not end within {_START_TIMEOUT:g} s"
        except (EOFError, OSError):
            problem = "the process has ended during the import"
        if problem:
            name = self._code.reference["name"]
            raise ConfigError(f"the child process for commands cannot import {name}: {problem}")
        self._code.check_files()

    async def fork(self, kind: ChildKind) -> Child:
        """Start a child, and if necessary the template. The errors are those of `start`."""
        async with self._lock:
            try:
                if self._process is None or self._process.poll() is not None:
                    await self.close()
                    await self._start_or_close()
                return await self._fork(kind)
            except (EOFError, ConnectionError, TimeoutError):
                await self.close()
                raise OSError("the template process has ended, or does not answer") from None

    async def _start_or_close(self) -> None:
        try:
            await self.start()
        except BaseException:
            await run_shielded(self.close())
            raise

    async def _fork(self, kind: ChildKind) -> Child:
        assert self._socket is not None
        with ExitStack() as on_error:
            with ExitStack() as descriptors:
                our_channel, their_channel = map(descriptors.enter_context, socket.socketpair())
                our_control, their_control = map(descriptors.enter_context, socket.socketpair())
                file = descriptors.enter_context(_shared_file())
                file.truncate(POSITION_BYTES)
                shared = memoryview(mmap.mmap(file.fileno(), 0)).cast("q")
                shared[0] = IDLE
                theirs = [their_channel.fileno(), their_control.fileno(), file.fileno()]
                theirs.append(descriptors.enter_context(self._logs.connect()).fileno())
                socket.send_fds(self._socket, [kind.value], theirs)
                control = await Channel.open(our_control)
                on_error.callback(control.close)
                channel = await Channel.open(our_channel)
                on_error.callback(channel.close)
            async with asyncio.timeout(_ANSWER_TIMEOUT):
                forked = msgpack.decode(await control.receive(), type=Forked)
            if forked.errno:
                raise OSError(forked.errno, os.strerror(forked.errno))
            on_error.pop_all()
        return Child(forked.pid, channel, control, shared)

    async def close(self) -> None:
        """End the template and its children."""
        if self._socket is not None:
            with self._socket, suppress(OSError):
                # A fork of the program can have a copy of the socket, so closing is not sufficient.
                self._socket.shutdown(socket.SHUT_RDWR)
        if self._channel is not None:
            self._channel.close()
        self._socket = self._channel = None
        if (process := self._process) is not None:
            if not await _wait_for_exit(process):
                process.kill()
                await _wait_for_exit(process)
            self._process = None
        await self._logs.close()


def _shared_file() -> BinaryIO:
    """Return a file without a name, which the member and a child both map."""
    if hasattr(os, "memfd_create"):  # a container may have no directory for temporary files
        return os.fdopen(os.memfd_create("raftify"), "r+b")
    return tempfile.TemporaryFile()


def _spawn(descriptor: int, path: list[str]) -> subprocess.Popen[bytes]:
    """Start a new interpreter. With -P, it imports nothing from the current directory."""
    flags = subprocess._args_from_interpreter_flags()  # type: ignore[attr-defined]  # as multiprocessing
    arguments = [sys.executable, *flags, "-P", "-c", _PROGRAM, str(descriptor), *path]
    # Commands need no secret, and a program that they start would inherit it.
    environment = {name: text for name, text in os.environ.items() if name not in SECRET_VARIABLES}
    # The process inherits the blocked signals, so they cannot end it before it has its handlers.
    stop_signals = [signal.Signals[name] for name in STOP_SIGNALS]
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, stop_signals)
    try:
        return subprocess.Popen(  # noqa: S603 - this package
            arguments, stdin=subprocess.DEVNULL, pass_fds=[descriptor], env=environment
        )
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


async def _wait_for_exit(process: subprocess.Popen[bytes]) -> bool:
    """Return True if the process exits within `_STOP_TIMEOUT`.

    This polls instead of using a thread, because it can run in an exit handler, which cannot start
    a thread.
    """
    with suppress(TimeoutError):
        async with asyncio.timeout(_STOP_TIMEOUT):
            while process.poll() is None:  # noqa: ASYNC110 - Popen has no event
                await asyncio.sleep(0.005)
    return process.returncode is not None
