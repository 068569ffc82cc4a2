"""A class for the tests of the leader, and tools that put its steps into a chosen order."""

from __future__ import annotations

import asyncio
import contextvars
import itertools
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeVar

from addons.objects.tests.support.service import request_on
from addons.objects.tests.support.states import Members, spend
from raftify.callers import REQUEST, SESSION_PREFIX
from raftify.sessions import OPEN_ENTRY
from raftify.testing.simulation import SimulatedNode
from raftify_objects import State, Table, command, context, query
from raftify_objects.host.service_calls import Leadership
from raftify_objects.state.definition import definition_of

T = TypeVar("T")

SMALL_DISK, LARGE_DISK = 1 << 20, 1 << 30
#: Larger than the quota of a small disk.
LARGE_FILE = 500_000

#: The names of the commands that have run, also without an effect.
RUNS: list[str] = []
_tokens = itertools.count(1)


class Refused(Exception):
    pass


class Ledger(State):
    balance: int = 0
    token: int = 0
    deadline: float = 0.0
    files: Table[int, bytes]

    @command
    def deposit(self, amount: int) -> int:
        RUNS.append("deposit")
        self.balance += amount
        return self.balance

    @command(raises=(Refused,))
    def withdraw(self, amount: int) -> int:
        RUNS.append("withdraw")
        if amount > self.balance:
            raise Refused(next(_tokens))
        self.balance -= amount
        return self.balance

    @command
    def put(self, key: int, size: int) -> int:
        """Return a value that differs for each execution."""
        RUNS.append("put")
        self.files[key] = bytes(size)
        self.token = next(_tokens)
        return self.token

    @command
    def delete(self, key: int) -> None:
        del self.files[key]

    @command
    def look(self) -> tuple[int, int]:
        RUNS.append("look")
        return self.token, len(self.files)

    @command
    def append(self) -> tuple[int, list[int]]:
        self.files[len(self.files)] = b""
        return len(self.files), [key for key, _ in self.files.scan()]

    @command
    def work(self, seconds: float) -> None:
        RUNS.append("work")
        self.balance += 1000
        spend(seconds)

    @command
    def renew(self, seconds: float) -> bool:
        """Return False if the deadline has passed."""
        if self.has_expired():
            return False
        self.deadline = context().elapsed + seconds
        return True

    @command
    def has_expired(self) -> bool:
        return 0 < self.deadline <= context().elapsed

    @command
    def revision(self) -> int:
        return context().revision

    @query
    def total(self) -> int:
        return self.balance


LEDGER = definition_of(Ledger)


def request_of(session: int, number: int, method: Any, *args: object) -> bytes:
    call = LEDGER.commands[method.__name__].encode_call(args, {})
    return REQUEST.pack(SESSION_PREFIX, session, number, 0) + call


@dataclass
class RawSession:
    """A session whose requests the test repeats itself. It confirms no result."""

    node: SimulatedNode[Any]
    id: int

    @classmethod
    async def open(cls, node: SimulatedNode[Any]) -> RawSession:
        return cls(node, int.from_bytes(await request_on(node, OPEN_ENTRY)))

    async def call(self, number: int, method: Any, *args: object) -> Any:
        result = await request_on(self.node, request_of(self.id, number, method, *args))
        return LEDGER.commands[method.__name__].decode_result(result)


@dataclass
class HeldEntry:
    """An entry between the executor and the log. `future` is what the pipeline waits for."""

    data: bytes
    future: asyncio.Future[bytes]
    #: Passes the entry to the log, without telling the pipeline.
    append: Callable[[], asyncio.Future[bytes]]

    def release(self) -> asyncio.Future[bytes]:
        def report(done: asyncio.Future[bytes]) -> None:
            if error := done.exception():
                self.future.set_exception(error)
            else:
                self.future.set_result(done.result())

        (appended := self.append()).add_done_callback(report)
        return appended


class Gate:
    """Replaces `Leadership.append`, so that a test decides on each entry while `is_closed`."""

    def __init__(self) -> None:
        self.is_closed = False
        self.held: list[HeldEntry] = []
        self._append = Leadership.append

    def append(self, leadership: Leadership, data: bytes, **options: Any) -> asyncio.Future[bytes]:
        append = partial(self._append, leadership, data, **options)
        if not self.is_closed:
            return append()
        future = asyncio.get_running_loop().create_future()
        self.held.append(HeldEntry(data, future, partial(contextvars.copy_context().run, append)))
        return future

    async def hold(
        self, members: Members, call: Coroutine[Any, Any, T]
    ) -> tuple[asyncio.Task[T], HeldEntry]:
        """Start a call, and return when the leader has executed it."""
        self.is_closed, count = True, len(self.held)
        task = asyncio.create_task(call)
        await members.cluster.until(lambda: len(self.held) > count, timeout=1)
        self.is_closed = False
        return task, self.held[count]


async def roles_with_sessions(members: Members) -> list[SimulatedNode[Any]]:
    """Return the nodes, the leader first. After this, each call on them is one entry."""
    nodes = await members.roles()
    for node in nodes:
        await members.call(node, Ledger.revision)
    return nodes


async def balance(members: Members) -> int:
    return await members.agreed(lambda ledger: int(ledger.balance))


async def enable_quota(members: Members) -> None:
    """Restart the members with large disks. The quota ignores a disk that has no size."""
    for node in members.cluster.running():
        node.storage.size_bytes = LARGE_DISK
        await members.restart(node)


async def resize_disks(members: Members, size: int) -> None:
    """Set the bytes of each disk, and wait until the leader has the new measurements."""
    for node in members.cluster.running():
        node.storage.size_bytes = size
    await asyncio.sleep(1.5)
