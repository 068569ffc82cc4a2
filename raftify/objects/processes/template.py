"""Template: the member's side of the process that forks its children; see `template_main`.

With `subprocess=True`, commands run in a child process. The template is a process that imports the
user's class once, and then forks each child in milliseconds. `ChildRunner` (`commands.py`) decides
when a child starts or ends, and sends it the requests.

`start` runs a new interpreter, and waits until it has imported the user's class. `fork` passes one
end of a new socket to this template process, which forks a child for it. If the template has ended,
`fork` first starts a new one. `end_child` lets the template kill the child, and returns its exit
code and its stack. Eight bytes of shared memory hold the position of the child's running request.

The template imports the class from the files, so it could get other code than the member runs. For
example, the template is killed on Tuesday, and a deploy has replaced the files on Monday. `fork`
would start a new template with the new release, under a member with the old one. So `ClassCode`
remembers the size and the modification time of each file that the program had imported when it
created the `Node`. `start` raises ConfigError if one has changed. A template that keeps running is
not checked again.

Invariants:

- The files are checked before and after the import. The template also compares the fields of the
  class, the bytecode of the commands, and the globals that they read (`globals.py`).
- The template has at most one child, so call `end_child` before the next `fork`.
- The environment of the template lacks the variables with the cluster's secret.
"""

from __future__ import annotations

import asyncio
import logging
import mmap
import os
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterable
from contextlib import suppress
from typing import BinaryIO, Final

from msgspec import msgpack

from raftify.concurrency.subprocesses import class_reference
from raftify.errors import ConfigError
from raftify.errors.logs import logs_json
from raftify.objects.leader.executor import IDLE, MAX_ENTRY_BYTES
from raftify.objects.processes import template_main
from raftify.objects.processes.globals import settings_of
from raftify.objects.processes.template_main import LENGTH_BYTES, Ending, Launch, digests_of, frame
from raftify.objects.state.definition import Definition
from raftify.objects.store.replica import Replica
from raftify.raft.config.protection import SECRET_VARIABLES

#: Seconds for the import of the class.
_START_TIMEOUT: Final = 120.0
#: Seconds for the template's answer to `end_child`. After that, the template is ended, too.
_END_TIMEOUT: Final = 10.0
#: Seconds for the exit of the template, before it is killed.
_STOP_TIMEOUT: Final = 1.0
#: The program of the template. Its arguments are two descriptors, and the member's `sys.path`.
_PROGRAM: Final = (
    f"import sys; sys.path[:] = sys.argv[3:]; from {template_main.__name__} import main; "
    "main(int(sys.argv[1]), int(sys.argv[2]))"
)


class ClassCode:
    """Identifies a class and the files that this process has imported.

    Raises:
        ConfigError: no child process can run the class.
    """

    def __init__(self, definition: Definition) -> None:
        if not hasattr(os, "fork") or not sys.executable or getattr(sys, "frozen", False):
            raise ConfigError("subprocess=True needs a Python interpreter on Linux or macOS")
        self.definition = definition
        self.reference = class_reference(definition.kind)
        self.digests = digests_of(definition)
        # Use only plain modules and `vars`, because `getattr` would load a lazy module.
        modules = [m for m in list(sys.modules.values()) if type(m) is type(sys)]
        self._stamps = _stamps_of(filter(None, (vars(m).get("__file__") for m in modules)))

    def check_files(self) -> None:
        """Raise ConfigError if another process would import other code."""
        for file, stamp in _stamps_of(self._stamps).items():
            if stamp != self._stamps[file]:
                raise ConfigError(f"{file} has changed since this program began: restart it")


def _stamps_of(files: Iterable[str]) -> dict[str, tuple[int, int] | None]:
    """Return the size and the modification time of each file, or None for a missing one."""
    stamps: dict[str, tuple[int, int] | None] = dict.fromkeys(files)
    for file in stamps:
        with suppress(OSError):
            stat = os.stat(file)  # noqa: PTH116 - much faster for a thousand files
            stamps[file] = stat.st_size, stat.st_mtime_ns
    return stamps


class Channel:
    """The member's end of a socket to another process."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer

    @classmethod
    async def open(cls, end: socket.socket) -> Channel:
        return cls(*await asyncio.open_unix_connection(sock=end, limit=MAX_ENTRY_BYTES))

    def send(self, message: object) -> None:
        if not self._writer.is_closing():
            self._writer.write(frame(message))

    async def receive(self) -> bytes:
        """Return the next message. Raise EOFError or OSError if the socket is closed."""
        read = self._reader.readexactly
        return await read(int.from_bytes(await read(LENGTH_BYTES)))

    def close(self) -> None:
        self._writer.transport.abort()


class Template:
    """Starts and ends the template process, and through it one child at a time."""

    def __init__(self, code: ClassCode, replica: Replica) -> None:
        assert replica.path is not None
        self._code = code
        records = os.fsencode(replica.path)
        level = logging.getLogger().level
        # A module can create its `Node` before `main` assigns the settings, so read them only now.
        settings = settings_of(code.definition)
        self._launch = Launch(code.reference, code.digests, records, level, logs_json(), settings)
        self._process: subprocess.Popen[bytes] | None = None
        #: The socket to the template. The single bytes and the descriptors are sent on it directly.
        self._socket: socket.socket | None = None
        #: A duplicate of that socket, for the messages.
        self._channel: Channel | None = None
        self._shared = memoryview(bytes(8)).cast("q")

    @property
    def position(self) -> int:
        """`Executor.position` of the child, also after its end."""
        return self._shared[0]

    async def start(self) -> None:
        """Start the process, and wait until it has imported the class.

        Raises:
            ConfigError: it cannot import the class, or has found other code.
            OSError: the system cannot start a process.
        """
        if template_main.is_child:
            raise ConfigError(
                "its module starts a node when it is imported: move the class to its own module"
            )
        self._code.check_files()
        self._socket, other = socket.socketpair()
        with other, _shared_file() as file:
            file.truncate(self._shared.nbytes)
            self._shared = memoryview(mmap.mmap(file.fileno(), 0)).cast("q")
            self._process = _spawn((other.fileno(), file.fileno()), self._code.reference["path"])
        self._channel = await Channel.open(self._socket.dup())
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

    async def fork(self) -> Channel:
        """Start a child, and if necessary the template. The errors are those of `start`."""
        if self._process is None or self._process.poll() is not None:
            await self.close()
            await self.start()
        assert self._socket is not None
        self._shared[0] = IDLE
        ours, other = socket.socketpair()
        with ours, other:
            socket.send_fds(self._socket, [b"f"], [other.fileno()])
            return await Channel.open(ours.dup())

    async def end_child(self) -> Ending:
        """Kill the child if it still runs, and wait for its end."""
        assert self._socket is not None
        assert self._channel is not None
        try:
            self._socket.send(b"e")
            async with asyncio.timeout(_END_TIMEOUT):
                return msgpack.decode(await self._channel.receive(), type=Ending)
        except (EOFError, OSError):
            await self.close()
            return Ending(-signal.SIGKILL)

    async def close(self) -> None:
        """End the template and its child."""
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


def _shared_file() -> BinaryIO:
    """Return a file without a name, which the member and the template both map."""
    if hasattr(os, "memfd_create"):  # a container may have no directory for temporary files
        return os.fdopen(os.memfd_create("raftify"), "r+b")
    return tempfile.TemporaryFile()


def _spawn(descriptors: tuple[int, int], path: list[str]) -> subprocess.Popen[bytes]:
    """Start a new interpreter. With -P, it imports nothing from the current directory."""
    flags = subprocess._args_from_interpreter_flags()  # type: ignore[attr-defined]  # as multiprocessing
    arguments = [sys.executable, *flags, "-P", "-c", _PROGRAM, *map(str, descriptors), *path]
    # Commands need no secret, and a program that they start would inherit it.
    environment = {name: text for name, text in os.environ.items() if name not in SECRET_VARIABLES}
    # The process inherits the blocked signals, so they cannot end it before it has its handlers.
    stop_signals = [signal.Signals[name] for name in template_main.STOP_SIGNALS]
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, stop_signals)
    try:
        return subprocess.Popen(  # noqa: S603 - this package
            arguments, stdin=subprocess.DEVNULL, pass_fds=descriptors, env=environment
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
