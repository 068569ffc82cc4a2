"""Template and Child: the member's side of its other processes.

A child that is killed must be replaced quickly, and by one with the same code. A new interpreter
would need seconds for its imports, and after a deploy it would import other files. A fork of the
member is unsafe, because gRPC and LMDB do not survive it. So a template process imports the class
once, and forks each child from that state in milliseconds (decision 38). `template_main.py` is its
program.

`Template.start` runs a new interpreter, and waits until it has imported the class. `Template.fork`
returns a `Child`. The messages are::

    member -> template    `Launch`; the answer is "" or the reason why the class is unusable
                          a `ChildKind` with four descriptors: fork a child
    template -> member    a heartbeat in each second

The first descriptor is the *channel*, a socket between the member and the child. The second is the
*control socket* of this child, between the member and the template. The third is a file that all
three processes share. It has the position of the child's running request, followed by its stack.
The fourth is the socket for the child's log records (`logs.py`). If the program has imported
OpenTelemetry, a fifth is the socket for its spans. The control socket carries::

    template -> member    `Forked` after the fork, and `Ending` after the end of the child
    member -> template    the end of the socket: kill the child

For example, a command exceeds its time limit, and the member calls `Child.end`. The template lets
the child write its stack, kills it, and answers with the exit code and the stack.

The template itself can be killed, or stop its heartbeats. A task then ends what is left of it, and
starts a new one, with a growing delay if that fails. Meanwhile the status has a problem, so a
leader transfers its role. `fork` waits for the new template for 5 s, and then raises
CodeUnavailable. The member never runs the code itself, because one bug could then stop it.

Invariants:

- The files of the program are checked before and after the import (`code.py`).
- Only that task starts templates, so callers cannot cause more starts. There is at most one.
- `fork` returns only after the child's `child_setup`, so no time limit of a function counts it.
- The children end with their template. `Ending.is_orphan` then says that they are not the cause.
- The channel of a child is closed when the child has ended, also if its own children still run.
- The environment of the template lacks the variables with the cluster's secret. Only the children
  for effects get them (`effects_main.py`).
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
from collections.abc import Callable
from contextlib import ExitStack, suppress
from enum import Enum
from functools import partial
from typing import BinaryIO, Final

from msgspec import Struct, msgpack

from raftify.concurrency.files import limit_advice
from raftify.concurrency.processes.subprocesses import ClassReference
from raftify.concurrency.tasks import settle
from raftify.errors import CodeUnavailable, ConfigError
from raftify.errors.tracebacks import build_traceback, from_user_code, parse_stack, with_place
from raftify.objects.failures import log_stack
from raftify.objects.leader.executor import IDLE
from raftify.objects.processes.channel import Channel
from raftify.objects.processes.code import ClassCode, EffectCode, shapes_of
from raftify.objects.processes.logs import SPAN_CPU_SHARE, ChildLogs
from raftify.objects.processes.memory import memory_limit
from raftify.objects.state.globals import settings_of
from raftify.objects.state.jobs.effects import EFFECTS
from raftify.objects.store.replica import Replica
from raftify.objects.tracing.forwarding import EndOfChild
from raftify.objects.tracing.spans import may_trace
from raftify.raft.config.protection import SECRET_VARIABLES
from raftify.raft.wire.problem import Problem, ProblemKind

#: A terminal or a service manager sends these signals to all processes of a program. The template
#: and the children ignore them, because the member needs them until it has stopped.
STOP_SIGNALS: Final = ("SIGINT", "SIGTERM", "SIGHUP")
#: The bytes at the start of the shared file of a child, which hold its position.
POSITION_BYTES: Final = 8
#: Seconds between two heartbeats of the template.
HEARTBEAT_SECONDS: Final = 1.0
#: The template is killed after this many missing heartbeats. They are counted, because a clock
#: would also count a pause of the whole machine.
_MAX_MISSING_HEARTBEATS: Final = 5
#: Seconds after the end of a template in which calls wait for a new one, or for a leader transfer.
#: This is half of the default timeout, so the callers still get an error that names the cause.
WAIT_SECONDS: Final = 5.0
#: Seconds between two starts of a template. The delay doubles until a template has run for the
#: longest delay.
_MIN_DELAY: Final = 0.25
_MAX_DELAY: Final = 30.0
#: Seconds for the import of the class.
_START_TIMEOUT: Final = 120.0
#: Seconds for the template's answer after a fork, or after the request to kill a child.
_ANSWER_TIMEOUT: Final = 10.0
#: Seconds for `child_setup`, after which the log has a warning, the status has one, and the child
#: is killed.
_SLOW_SETUP_SECONDS: Final = 1.0
_STALLED_SETUP_SECONDS: Final = 5.0
_SETUP_TIMEOUT: Final = 60.0
#: Seconds between two checks of a setup. They are summed, so a pause of the machine does not count.
_SETUP_INTERVAL: Final = 0.25
#: Seconds for the exit of the template, before it is killed.
_STOP_TIMEOUT: Final = 1.0
#: Seconds between two checks whether a process has exited.
_POLL_SECONDS: Final = 0.005
_CANNOT_RUN: Final = "this member cannot run commands, queries or effects"
#: The program of the template. Its arguments are a descriptor, and the member's `sys.path`.
_PROGRAM: Final = (
    "import sys; sys.path[:] = sys.argv[2:]; "
    "from raftify.objects.processes.template_main import main; main(int(sys.argv[1]))"
)

_logger: Final = logging.getLogger("raftify")


class ChildKind(Enum):
    """What a child runs."""

    COMMANDS = b"c"
    QUERIES = b"q"
    EFFECTS = b"e"


class Launch(Struct):
    """The first message to the template: which class it imports.

    Attributes:
        digests: the result of `digests_of` in the member.
        shapes: the result of `shapes_of` in the member.
        records: `Replica.path`, as bytes.
        settings: the result of `settings_of` in the member.
        memory_limit: the bytes for the member and all its processes.
        effects: the effects of the member, by their names.
        setup: the `child_setup` of the `Node`.
        has_opentelemetry: the member has imported that library.
    """

    reference: ClassReference
    digests: dict[str, bytes]
    shapes: list[bytes]
    records: bytes
    settings: dict[str, bytes]
    memory_limit: int
    effects: dict[str, EffectCode]
    setup: ClassReference | None
    has_opentelemetry: bool


class Forked(Struct):
    """The process id of a new child, or the `errno` of a failed fork."""

    pid: int = 0
    errno: int = 0


class Ending(Struct):
    """The exit code of a child, which is negative for a signal, and its last stack."""

    code: int
    stack: str = ""
    #: The child has ended because its template has, so its code is not to blame.
    is_orphan: bool = False
    #: If the template has killed the child for its memory: its bytes, and those for all children.
    memory: tuple[int, int] | None = None

    @property
    def cause(self) -> str:
        """The signal, the exit code or another cause. In a message, it follows "has ended with"."""
        if self.is_orphan:
            return "its template process"
        if self.memory is not None:
            used, budget = (size >> 20 for size in self.memory)
            return f"too much memory in use ({used} MiB of {budget} MiB for all child processes)"
        with suppress(ValueError):
            return f"the signal {signal.Signals(-self.code).name}"
        return f"the exit code {self.code}"


class Child:
    """A child process. Call `close` in any case, also if the process has ended by itself.

    Attributes:
        channel: the socket to the child. `receive` raises after the end of the child.
    """

    def __init__(
        self, pid: int, channel: Channel, control: Channel, shared: memoryview, end: EndOfChild
    ) -> None:
        self.pid = pid
        self.channel = channel
        self._control = control
        self._shared = shared
        self._end = end

    @property
    def position(self) -> int:
        """The index of the running request, or `IDLE`. It is also valid after the end."""
        return self._shared[0]

    async def end(self) -> Ending:
        """Kill the child if it still runs, and wait for its end. A cancelled call kills it, too."""
        try:
            # A message would fail if the template has answered and closed its end already, and
            # asyncio would then discard the answer.
            self._control.end_output()
            async with asyncio.timeout(_ANSWER_TIMEOUT):
                ending = msgpack.decode(await self._control.receive(), type=Ending)
        except TimeoutError:  # even SIGKILL does not end a process that waits for a broken disk
            ending = Ending(-signal.SIGKILL)
        except (EOFError, OSError):
            ending = Ending(-signal.SIGKILL, is_orphan=True)
        finally:
            self._disconnect()
        self._end.error = ChildProcessError(f"the process has ended with {ending.cause}")
        return ending

    def log_end(self, ending: Ending, label: str, *, timeout: str = "") -> str:
        """Log one error with the stack. Its repetitions are limited (`objects/failures.py`).

        The open spans of the child get the same error.

        Args:
            label: names the function that was running, such as "Shop.buy" or "the effect charge".
            timeout: the message if the member has killed the child after a time limit.

        Returns:
            The place in the user's code, such as "shop.py:12", or "".
        """
        error: OSError = TimeoutError(timeout)
        if not timeout:
            error = ChildProcessError(f"the process of {label} has ended with {ending.cause}")
            if ending.stack.startswith("Traceback"):  # an exception outside of the user's code
                error.add_note(ending.stack.splitlines()[-1])
        stack = parse_stack(ending.stack)
        place = log_stack(label, error, stack)
        self._end.error = error.with_traceback(build_traceback(from_user_code(stack)))
        return place

    def close(self) -> None:
        """Let the template kill the child, and do not wait for that. Its open spans then end."""
        self._disconnect()
        self._end.is_final.set()

    def _disconnect(self) -> None:
        # A fork of the program can have a copy of the socket, so closing is not sufficient.
        self._control.end_output()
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
        self._replica = replica
        records = os.fsencode(replica.path)
        # A module can create its `Node` before `main` assigns the settings, so read them only now.
        settings = settings_of(code.definition)
        effects = {name: code.describe_effect(name) for name in [*EFFECTS]}
        code.warn_of_lost_change()
        self._launch = Launch(
            code.reference,
            code.digests,
            shapes_of(code.definition),
            records,
            settings,
            memory_limit(),
            effects,
            code.setup,
            may_trace(),
        )
        self._logs = ChildLogs()
        #: A child waits at the start of a span, so spans must not wait behind a slow log handler.
        self._spans = ChildLogs(SPAN_CPU_SHARE)
        self._process: subprocess.Popen[bytes] | None = None
        #: The socket to the template. The single bytes and the descriptors are sent on it directly.
        self._socket: socket.socket | None = None
        #: A duplicate of that socket, for the messages.
        self._channel: Channel | None = None
        #: Replaces the template when it has ended.
        self._task: asyncio.Task[None] | None = None
        self._is_running = asyncio.Event()
        #: Why no template runs, and the time of the event loop until which `fork` waits for one.
        self._problem = "it has stopped"
        self._wait_until = 0.0
        #: The process ids of the children, with some that have ended.
        self._pids: set[int] = set()
        self._has_warned_of_setup = False

    async def start(self) -> None:
        """Start the process, and wait until it has imported the class. Call `close` in any case.

        Raises:
            ConfigError: it cannot import the class, or has found other code.
            OSError: the system cannot start a process.
        """
        await self._start_process()
        self._task = asyncio.create_task(self._supervise(), name="raftify-template")

    async def _start_process(self) -> None:
        if Template.is_this_process:
            raise ConfigError(
                "its module starts a node when it is imported: move the class to its own module"
            )
        self._code.check_files()
        self._socket, other = socket.socketpair()
        self._socket.setblocking(False)  # noqa: FBT003 - positional only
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
            raise ConfigError(f"a child process cannot import {name}: {problem}")
        self._code.check_files()
        self._is_running.set()

    async def _supervise(self) -> None:
        """Replace each template that has ended, until `close`."""
        loop = asyncio.get_running_loop()
        delay = 0.0
        while True:
            started_at = loop.time()
            cause = await self._wait_for_loss()
            self._is_running.clear()
            self._wait_until = loop.time() + WAIT_SECONDS
            _logger.error("the template process %s, so all child processes end", cause)
            self._report(f"its template process {cause}. Wait until a new one has started")
            if loop.time() - started_at > _MAX_DELAY:
                delay = 0.0
            while not self._is_running.is_set():
                await self._end_process()
                await asyncio.sleep(delay)
                delay = min(max(2 * delay, _MIN_DELAY), _MAX_DELAY)
                await self._try_to_start()

    async def _wait_for_loss(self) -> str:
        """Wait until the template ends or stops its heartbeats. Return which of them it was."""
        assert self._process is not None
        assert self._channel is not None
        missing = 0
        # A fork by the user's module can keep the socket open, so the process is checked, too.
        while self._process.poll() is None:
            try:
                async with asyncio.timeout(HEARTBEAT_SECONDS):
                    await self._channel.receive()
                missing = 0
            except TimeoutError:
                missing += 1
                if missing > _MAX_MISSING_HEARTBEATS:
                    self._process.kill()
                    return "did not answer"
            except (EOFError, OSError):
                break
        return "has ended"

    async def _try_to_start(self) -> None:
        problem = "its template process has ended, and a new one cannot start"
        try:
            await self._start_process()
        except ConfigError as error:
            self._report(f"{problem}. Restart the member. The cause: {error}")
        except OSError as error:
            self._report(f"{problem}: {error}{limit_advice(error)}")
        else:
            self._report("")

    def _report(self, problem: str) -> None:
        """Show why no template runs. The member avoids the leadership until `problem` is empty."""
        self._problem = problem
        text = problem and f"{_CANNOT_RUN}: {problem}"
        self._replica.set_problem(Problem(ProblemKind.COMMANDS, text, name="template"))

    def error(self) -> CodeUnavailable | None:
        """Return the error for calls, if there is no template and they should not wait for one."""
        if self._is_running.is_set() or asyncio.get_running_loop().time() < self._wait_until:
            return None
        return CodeUnavailable(f"{_CANNOT_RUN}: {self._problem}")

    async def wait_until_running(self) -> None:
        await self._is_running.wait()

    async def fork(self, kind: ChildKind) -> Child:
        """Start a child. If the template has just ended, wait for the next one.

        Raises:
            CodeUnavailable: there has been no template for `WAIT_SECONDS`.
            OSError: the system cannot start a process, for example because of a limit. Or the
                `child_setup` hangs, or has ended the child.
        """
        while True:
            while not self._is_running.is_set():
                if error := self.error():
                    raise error
                with suppress(TimeoutError):
                    async with asyncio.timeout_at(self._wait_until):
                        await self._is_running.wait()
            process = self._process
            assert process is not None
            try:
                return await self._fork(kind)
            except (EOFError, ConnectionError, TimeoutError):
                if not await _wait_for(partial(_has_exited, process)):
                    raise OSError("the template process does not answer") from None
                await asyncio.sleep(_POLL_SECONDS)  # `_supervise` notices the end

    async def _fork(self, kind: ChildKind) -> Child:
        assert self._socket is not None
        end = EndOfChild()
        with ExitStack() as on_error:
            with ExitStack() as descriptors:
                our_channel, their_channel = map(descriptors.enter_context, socket.socketpair())
                our_control, their_control = map(descriptors.enter_context, socket.socketpair())
                file = descriptors.enter_context(_shared_file())
                file.truncate(POSITION_BYTES)
                shared = memoryview(mmap.mmap(file.fileno(), 0)).cast("q")
                shared[0] = IDLE
                theirs = [their_channel.fileno(), their_control.fileno(), file.fileno()]
                theirs.append(descriptors.enter_context(self._logs.connect(end)).fileno())
                if may_trace():
                    theirs.append(descriptors.enter_context(self._spans.connect(end)).fileno())
                socket.send_fds(self._socket, [kind.value], theirs)
                control = await Channel.open(our_control)
                on_error.callback(control.close)
                on_error.callback(control.end_output)
                channel = await Channel.open(our_channel)
                on_error.callback(channel.close)
            async with asyncio.timeout(_ANSWER_TIMEOUT):
                forked = msgpack.decode(await control.receive(), type=Forked)
            if forked.errno:
                raise OSError(forked.errno, os.strerror(forked.errno))
            on_error.pop_all()
        self._pids = {forked.pid, *filter(_exists, self._pids)}
        child = Child(forked.pid, channel, control, shared, end)
        if self._code.setup is not None:
            try:
                await self._wait_for_setup(child, self._code.setup["name"])
            except BaseException:
                child.close()
                raise
        return child

    async def _wait_for_setup(self, child: Child, name: str) -> None:
        """Wait for the end of `child_setup`. Raise EOFError if the template ends meanwhile."""
        label = f"the setup function {name}"
        seconds = 0.0
        with suppress(EOFError, ConnectionError):
            while seconds < _SETUP_TIMEOUT:
                with suppress(TimeoutError):
                    async with asyncio.timeout(_SETUP_INTERVAL):
                        await child.channel.receive()
                    return
                seconds += _SETUP_INTERVAL
                self._report_slow_setup(label, seconds)
        ending = await child.end()
        if ending.is_orphan:
            raise EOFError
        if seconds < _SETUP_TIMEOUT:
            child.log_end(ending, label)
            raise OSError(f"the process of {label} has ended with {ending.cause}")
        problem = f"{label} has not returned within {_SETUP_TIMEOUT:g} s"
        raise OSError(with_place(problem, child.log_end(ending, label, timeout=problem)))

    def _report_slow_setup(self, label: str, seconds: float) -> None:
        if seconds >= _SLOW_SETUP_SECONDS and not self._has_warned_of_setup:
            self._has_warned_of_setup = True
            _logger.warning(
                "%s takes more than %g s. Each new child process calls it, and calls wait for "
                "that: import large modules at the top of its module, and pass "
                "`auto_enabling_integrations=False` to `sentry_sdk.init`",
                label,
                _SLOW_SETUP_SECONDS,
            )
        if seconds >= _STALLED_SETUP_SECONDS:
            text = (
                f"calls or jobs wait for a new child process, because {label} has not returned "
                f"within {_STALLED_SETUP_SECONDS:g} s"
            )
            self._replica.warn(Problem(ProblemKind.FAILING_CODE, text, name=label))

    async def close(self) -> None:
        """End the template and its children. `fork` then raises CodeUnavailable."""
        if self._task is not None:
            await settle(self._task)
        self._is_running.clear()
        self._problem = "it has stopped"
        self._wait_until = 0.0
        await self._end_process()
        await self._logs.close()
        await self._spans.close()

    async def _end_process(self) -> None:
        if self._socket is not None:
            with self._socket, suppress(OSError):
                # A fork of the program can have a copy of the socket, so closing is not sufficient.
                self._socket.shutdown(socket.SHUT_RDWR)
        if self._channel is not None:
            self._channel.close()
        self._socket = self._channel = None
        if (process := self._process) is not None:
            if not await _wait_for(partial(_has_exited, process)):
                process.kill()
                await _wait_for(partial(_has_exited, process))
            self._process = None
        await _wait_for(self._reap_orphans)

    def _reap_orphans(self) -> bool:
        """Remove the zombies of a killed template's children. Return False if some still run.

        They belong to this process only if it is the first one of a container.
        """
        for pid in [*self._pids]:
            try:
                while os.waitpid(-pid, os.WNOHANG)[0]:
                    pass
            except ChildProcessError:
                self._pids.remove(pid)
        return not self._pids


def _exists(group: int) -> bool:
    """Return True if the process group still has a process or a zombie."""
    with suppress(OSError):
        os.killpg(group, 0)
        return True
    return False


def _shared_file() -> BinaryIO:
    """Return a file without a name, which the member and a child both map."""
    if hasattr(os, "memfd_create"):  # a container may have no directory for temporary files
        return os.fdopen(os.memfd_create("raftify"), "r+b")
    return tempfile.TemporaryFile()


def _spawn(descriptor: int, path: list[str]) -> subprocess.Popen[bytes]:
    """Start a new interpreter. With -P, it imports nothing from the current directory."""
    flags = subprocess._args_from_interpreter_flags()  # type: ignore[attr-defined]  # as multiprocessing
    arguments = [sys.executable, *flags, "-P", "-c", _PROGRAM, str(descriptor), *path]
    # A program that a command starts would inherit the secret. Only effects get it, in a message.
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


async def _wait_for(has_ended: Callable[[], bool]) -> bool:
    """Return True if the processes that `has_ended` checks end within `_STOP_TIMEOUT`.

    This polls instead of using a thread, because it can run in an exit handler, which cannot start
    a thread.
    """
    with suppress(TimeoutError):
        async with asyncio.timeout(_STOP_TIMEOUT):
            while not has_ended():  # noqa: ASYNC110 - a process has no event
                await asyncio.sleep(_POLL_SECONDS)
    return has_ended()


def _has_exited(process: subprocess.Popen[bytes]) -> bool:
    return process.poll() is not None
