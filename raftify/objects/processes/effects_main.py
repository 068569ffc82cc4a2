"""The program of a child that runs the jobs of one effect. `effects.py` has the member's side.

The messages are::

    member -> child    `Setup`, and then any number of `Start` and `Cancel`
    child -> member    a `Report` when the code of a call has ended, and before that at a timeout

The child has an event loop, on which `EffectRuns.attempt` runs each job. For example, a plain
effect needs 40 s, and has a timeout of 30 s. The first report has the failed attempt, and says that
the call still runs. The second one would follow after 40 s, but the member kills the child earlier.

Invariants:

- The child writes the number of a job to its shared position before any code of that job runs. It
  takes the next job only after the first step of an `async` effect, which can block.
- No job runs while a global that the effect reads differs from that in the member.
- The child uses no connection that the import has opened, because other children have it, too.
"""

from __future__ import annotations

import asyncio
import logging
import os
import socket
import stat
from contextlib import suppress
from functools import cache, partial
from pathlib import Path
from typing import Final

from msgspec import Struct, msgpack

from raftify.concurrency.tasks import BackgroundTasks
from raftify.concurrency.threads import ThreadWorker
from raftify.errors import ConfigError
from raftify.objects.failures import log_failure
from raftify.objects.jobs.attempts import limits_of
from raftify.objects.jobs.effect_runs import EFFECT_THREAD, EffectRuns
from raftify.objects.jobs.steps import EndEffect
from raftify.objects.processes.channel import Channel
from raftify.objects.processes.code import EffectCode, code_of_effect, import_effect
from raftify.objects.state.context import Context
from raftify.objects.state.definition import Definition
from raftify.objects.store.jobs import JobRecord

_CLOSED_CONNECTIONS: Final = (
    "A child process cannot use a connection from the import. If the effect needs one, open it in "
    "a function with `functools.cache`"
)

_logger: Final = logging.getLogger("raftify")


class Setup(Struct):
    """The first message.

    Attributes:
        variables: the member's environment variables with the secret, which the template lacks.
        start_time: when the member has started, on the wall clock.
    """

    variables: dict[str, str]
    start_time: float


class Start(Struct, array_like=True, tag=True):
    """Begins an attempt.

    Attributes:
        number: counts the jobs of this child, from 0.
        clocks: the revision, `now`, the elapsed time and the wall clock of the `Context`.
        code: the effect in the member, unless an earlier message had the same.
    """

    number: int
    job: JobRecord
    clocks: tuple[int, float, float, float]
    key: str
    due: float
    code: EffectCode | None

    @classmethod
    def of(cls, number: int, job: JobRecord, context: Context, code: EffectCode | None) -> Start:
        clocks = context.revision, context._timestamp, context.elapsed, context._wall_clock
        return cls(number, job, clocks, context._key, context._due, code)

    def context(self) -> Context:
        revision, time, elapsed, wall_clock = self.clocks
        context = Context(revision, time, elapsed, None, wall_clock)
        context._key = self.key
        context._due = self.due
        return context


class Cancel(Struct, array_like=True, tag=True):
    """Cancels the attempt with this number, because the leadership has ended."""

    number: int


class Report(Struct, array_like=True):
    """The end of an attempt, or of its code, or both.

    Attributes:
        end: None after a `Cancel`, or if an earlier report had it.
        still_runs: the attempt has exceeded its timeout, and another report will follow.
    """

    number: int
    end: EndEffect | None
    still_runs: bool = False


def serve_effects(
    definition: Definition, _records: Path, channel: socket.socket, position: memoryview
) -> None:
    """The program of the child."""
    has_closed_connections = close_connections()

    async def serve() -> None:
        member = await Channel.open(channel)
        setup = msgpack.decode(await member.receive(), type=Setup)
        os.environ.update(setup.variables)
        server = _Server(definition, member, setup, has_closed_connections=has_closed_connections)
        await server.serve(position)

    # `asyncio.run` would wait for the remaining tasks and threads at the end.
    loop = asyncio.new_event_loop()
    asyncio.set_event_loop(loop)
    loop.run_until_complete(serve())


@cache
def close_connections() -> bool:
    """Replace each inherited connection by one that its peer has closed. Return True for any.

    Two children with one connection would receive each other's responses. A pool sees that the
    connection is closed, and opens a new one. A later call returns the first result.
    """
    try:
        descriptors = [int(path.name) for path in Path("/dev/fd").iterdir()]
    except OSError:
        return False
    connections = [each for each in descriptors if each > 2 and _is_connection(each)]
    closed, peer = socket.socketpair()
    peer.close()
    with closed:
        for descriptor in connections:
            os.set_blocking(closed.fileno(), os.get_blocking(descriptor))
            os.dup2(closed.fileno(), descriptor, inheritable=False)
    return bool(connections)


def _is_connection(descriptor: int) -> bool:
    """Return True for a stream to a server. The peers of the child's own sockets have no name."""
    with suppress(OSError):
        if stat.S_ISSOCK(os.fstat(descriptor).st_mode):
            is_blocking = os.get_blocking(descriptor)
            with socket.socket(fileno=os.dup(descriptor)) as found:
                os.set_blocking(descriptor, is_blocking)  # `socket.setdefaulttimeout` changes it
                return found.type == socket.SOCK_STREAM and bool(found.getpeername())
    return False


class _Server:
    """Runs the attempts that the member sends."""

    def __init__(
        self, definition: Definition, member: Channel, setup: Setup, *, has_closed_connections: bool
    ) -> None:
        self._definition = definition
        self._member = member
        self._setup = setup
        self._has_closed_connections = has_closed_connections
        #: A possible cause of failures, from the last comparison with the member, or "".
        self._advice = ""
        self._has_logged_advice = False
        background = BackgroundTasks(_logger)
        create_thread = partial(ThreadWorker, EFFECT_THREAD, computes=False)
        self._runs = EffectRuns(definition, create_thread, background)
        #: The tasks whose attempts have not ended, by their numbers.
        self._attempts: dict[int, asyncio.Task[None]] = {}
        #: The effect in this process, before its first call.
        self._code: EffectCode | None = None
        #: Why no job can run, or "".
        self._refusal = ""

    async def serve(self, position: memoryview) -> None:
        """Follow the member's messages, until the channel raises EOFError or ConnectionError."""
        decode = msgpack.Decoder(Start | Cancel).decode
        while True:
            message = decode(await self._member.receive())
            if isinstance(message, Cancel):
                if message.number in self._attempts:
                    self._attempts.pop(message.number).cancel()
                continue
            position[0] = message.number
            if message.code is not None:
                self._compare(message.job.effect, message.code)
            task = asyncio.create_task(self._run(message))
            self._attempts[message.number] = task
            self._runs.background.add(task, f"run the effect {message.job.effect}")
            # The first step of this task creates the task of the effect.
            await asyncio.sleep(0)
            await asyncio.sleep(0)

    def _compare(self, effect: str, expected: EffectCode) -> None:
        """Refuse the following jobs if the effect would behave otherwise than in the member."""
        if self._code is None and self._refusal:
            return  # a second import would find the module, although its file has changed
        try:
            if self._code is None:
                import_effect(effect, expected.module, self._setup.start_time)
                self._code = code_of_effect(self._definition, effect)
            self._code.check(effect, expected)
        except ConfigError as error:
            self._refusal = str(error)
            log_failure(f"the effect {effect}", error, self._refusal)
        else:
            self._refusal = ""
            self._advice = self._code.advice(expected)

    async def _run(self, start: Start) -> None:
        job = start.job
        end = None
        loop = asyncio.get_running_loop()
        start_time = loop.time()
        with suppress(asyncio.CancelledError):
            end = await self._attempt(start)
        self._attempts.pop(start.number, None)
        if (call := self._runs.calls.get((job.key, job.attempts))) is not None:
            if end is None:
                # A cancelled call keeps its timeout. Without a report of that timeout, the member
                # would assume a blocked process.
                deadline = start_time + limits_of(job.effect).timeout
                await asyncio.wait([call], timeout=deadline - loop.time())
            if end is not None or not call.done():
                self._member.send(Report(start.number, end, still_runs=True))
                end = None
            await asyncio.wait([call])
        self._member.send(Report(start.number, end))

    async def _attempt(self, start: Start) -> EndEffect:
        job = start.job
        if self._refusal:
            return EndEffect(job.name, job.key, job.attempts, error=self._refusal)
        end = await self._runs.attempt(job, start.context())
        if end.error and self._advice:
            end.error += f". {self._advice}"
            if not self._has_logged_advice:
                self._has_logged_advice = True
                _logger.warning("the effect %s has failed. %s", job.effect, self._advice)
        elif end.error and self._has_closed_connections:
            end.error += f". {_CLOSED_CONNECTIONS}"
        return end
