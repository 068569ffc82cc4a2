"""How other tasks reach the core: a queue that only `ReadyLoop` processes.

The core (`RawNode`) must not change between the creation of a Ready, its batch of work, and the
processing of that Ready. If each handler called it directly, any `await` could allow such a change
(hashicorp/raft#695). So other tasks put their work into `ReadyLoopQueue`, and `ReadyLoop` takes it
in batches. The work is of five types: messages of peers, proposals, function calls, a tick, and the
report that a Ready is durable. To read the core, any task can use `RawNodeView`.

Messages and durable Readies are processed at once, inside the call that adds them. Other work waits
for the next iteration of the event loop, so that concurrent callers share a batch.

Example: a caller wants a leader transfer. `ReadyLoopExecutor.call` queues the function and waits.
`ReadyLoop` runs the function in its next iteration, with the core as the argument. The call
then returns, or raises the RaftifyError of the function. It raises DeadlineExceeded if its timeout
ends first. With `leader_only`, a node that does not lead at that moment raises NotLeader instead of
running the function. `ReadyLoopExecutor.submit` also returns a result, which the function can set
later.

Invariants:

- The queue is used only on the event loop of the node, so it needs no lock.
- Iterations of `ReadyLoop` do not nest, and all have the context variables of the node. While one
  is scheduled, no other runs before it.
- If `Config.max_pending_requests` messages are queued, the sender waits. A run that would exceed
  as many queued proposals fails at once with Overloaded. Proposals that `ReadyLoop` has taken do
  not count. Function calls have no limit.
- A run with a proposal above `Config.max_proposal_bytes` fails at once with ProposalTooLarge.
- Ticks do not accumulate. After a blocked event loop, many ticks at once would start an election.
- `ReadyLoopExecutor` skips a function if its caller has stopped waiting before the function's
  start. A timeout does not undo what a function has begun.
- An exception of a function that is no RaftifyError stops the node. So does a failure of the core.
- After `close`, new messages, proposals and calls fail with NodeStopped.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Collection, Iterable, Sequence
from contextvars import copy_context
from typing import Any, Protocol, TypeVar

from raftify.core.raw_node import ProgressStatus, RawNode, Status
from raftify.core.types import NO_LIMIT, Message, Role
from raftify.errors import (
    DeadlineExceeded,
    InvariantViolation,
    NodeStopped,
    NotLeader,
    Overloaded,
    ProposalTooLarge,
    RaftifyError,
)
from raftify.errors.effects import timed_out
from raftify.node.shared.state import NodeState
from raftify.transport.run import Run

T = TypeVar("T")


class ReadyLoopQueue:
    """Messages, function calls, proposals and ticks that `ReadyLoop` has not processed yet.

    `limit` is the maximum number of messages, and of proposals. Calls have no limit: only a few
    exist at a time.

    Any part adds work with the methods `put_...`. Only the parts in `node/loop/` take it from the
    public attributes.
    """

    def __init__(self, limit: int, max_proposal_bytes: int = NO_LIMIT) -> None:
        self._max_bytes = max_proposal_bytes
        self._limit = limit
        #: An iteration will run, or is running. Before `serve`, the first one counts as scheduled.
        self._is_scheduled = True
        self._is_running = False
        self._has_capacity = asyncio.Event()
        self._has_capacity.set()
        #: Why the node has stopped; None while the queue is open.
        self._closed: BaseException | None = None
        #: Counts the calls of `drop_messages`, so that a waiting `put_messages` notices them.
        self._drop_count = 0
        self.messages: deque[Message] = deque()
        self.calls: deque[Callable[[RawNode], object]] = deque()
        self.proposals: list[Run] = []
        #: The number of proposals in these runs.
        self.proposal_count = 0
        self.tick_due = False
        #: The number of the last Ready that is durable.
        self.persisted_number = 0

    def __len__(self) -> int:
        return len(self.messages) + len(self.calls) + self.proposal_count

    async def serve(self, process: Callable[[], None]) -> None:
        """Call `process` whenever there is work, until cancelled. Raises its exception."""
        self._process = process
        self._context = copy_context()
        self._end: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._iterate()
        await self._end

    def wake(self) -> None:
        """Let `ReadyLoop` run in the next iteration of the event loop."""
        if not self._is_scheduled:
            self._is_scheduled = True
            self._end.get_loop().call_soon(self._iterate, context=self._context)

    def _run_now(self) -> None:
        """Run an iteration, unless one is scheduled, or has itself called this method."""
        if not (self._is_scheduled or self._is_running):
            self._context.run(self._iterate)

    def _iterate(self) -> None:
        self._is_scheduled = self._end.done()  # after the end, nothing is scheduled again
        if self._is_scheduled:
            return
        self._is_running = True
        try:
            self._process()
        except BaseException as error:  # noqa: BLE001 - it must stop the node, and not the caller
            self._end.set_exception(error)
        finally:
            self._is_running = False

    async def put_messages(self, messages: Sequence[Message]) -> None:
        """Add messages from a peer. While the queue is full, wait: this slows down the sender.

        Raises:
            NodeStopped: the node is not running.
        """
        drop_count = self._drop_count
        while len(self.messages) >= self._limit and self._closed is None:
            self._has_capacity.clear()
            await self._has_capacity.wait()
        self.check_open()
        if drop_count == self._drop_count:
            self.messages.extend(messages)
            self._run_now()

    def drop_messages(self) -> None:
        """Drop all messages, including those that wait for capacity. Raft sends them again."""
        self._drop_count += 1
        self.messages.clear()
        self.notify_capacity()

    def put_call(self, call: Callable[[RawNode], object]) -> None:
        """Run `call` with the core, in the next iteration of `ReadyLoop`.

        Raises:
            NodeStopped: the node is not running.
        """
        self.check_open()
        self.calls.append(call)
        self.wake()

    def put_run(self, run: Run) -> None:
        """Add the proposals of `run`, which also receives all errors."""
        if (size := max(map(len, run.data))) > self._max_bytes:
            run.set_exception(
                ProposalTooLarge(
                    f"the proposal has {size} bytes; Config.max_proposal_bytes allows "
                    f"{self._max_bytes}. In a typed entry, `bytes` count with 4/3 of their size"
                )
            )
        elif self._closed is not None:
            run.set_exception(NodeStopped(str(self._closed)))
        elif self.proposal_count + len(run.data) > self._limit:
            run.set_exception(
                Overloaded(f"{self._limit} proposals are pending already; retry more slowly")
            )
        else:
            if not self.proposals:
                self.wake()
            self.proposals.append(run)
            self.proposal_count += len(run.data)

    def take_runs(self, count: int) -> list[Run]:
        """Remove and return the first `count` runs."""
        taken = self.proposals[:count]
        del self.proposals[:count]
        # A run that has got an answer in the queue is shorter than it was counted.
        left = self.proposal_count - sum([len(run.data) for run in taken])
        self.proposal_count = left if self.proposals else 0
        return taken

    def replace_runs(self, runs: list[Run]) -> None:
        """Let `runs` be all that the queue has, without a check of the limits."""
        self.proposals = runs
        self.proposal_count = sum([len(run.data) for run in runs])

    def put_tick(self) -> None:
        """Request a tick. Ticks that were not processed in time count as one."""
        self.tick_due = True
        self.wake()

    def put_persisted(self, number: int) -> None:
        """Report that the Readies up to `number` are durable."""
        self.persisted_number = number
        self._run_now()

    def notify_capacity(self) -> None:
        """Wake the callers of `put_messages` if the queue has capacity again."""
        if len(self.messages) < self._limit:
            self._has_capacity.set()

    def check_open(self) -> None:
        """Raise NodeStopped if the node is not running."""
        if self._closed is not None:
            raise NodeStopped(str(self._closed)) from None

    def close(self, reason: BaseException) -> None:
        """Reject all further requests, and those that wait for capacity."""
        self._closed = reason
        self._has_capacity.set()
        self.wake()


class ReadyLoopExecutor:
    """Runs functions in `ReadyLoop`, and waits for their results."""

    def __init__(self, state: NodeState, raw: RawNodeView, queue: ReadyLoopQueue) -> None:
        self._state = state
        self._raw = raw
        self._queue = queue
        #: The futures of the waiting calls. Unlike a set, a dict keeps their order, so a repeated
        #: simulation run fails them in the same order.
        self._pending: dict[asyncio.Future[Any], None] = {}

    def not_leader(self) -> NotLeader:
        """Return the error for a request that only the leader can process."""
        leader_id = self._raw.leader_id
        address = self._state.membership.address_of(leader_id)
        return NotLeader(leader_id=leader_id, leader_address=address)

    def fail_all(self, make_error: Callable[[], RaftifyError]) -> None:
        """Fail the pending calls, which `ReadyLoop` will not process anymore."""
        for future in list(self._pending):
            if not future.done():
                future.set_exception(make_error())

    async def call(
        self, method: Callable[[RawNode], object], timeout: float, *, leader_only: bool = False
    ) -> None:
        """Run `method` in `ReadyLoop`, and wait for its end. Raises like `submit`."""

        def run(raw: RawNode, future: asyncio.Future[None], _deadline: float) -> None:
            method(raw)
            future.set_result(None)

        await self._state.check_started()
        await self.submit(run, timeout, leader_only=leader_only)

    async def submit(
        self,
        function: Callable[[RawNode, asyncio.Future[T], float], None],
        timeout: float,
        *,
        leader_only: bool = True,
    ) -> T:
        """Run `function(raw, future, deadline)` in the ready loop, and return the future's result.

        The function may set the result itself, or pass the future on, for example to the waiters
        for an entry. A RaftifyError that it raises is raised here.

        Raises:
            NotLeader: `leader_only` is set and this node does not lead.
            DeadlineExceeded: no result within `timeout` seconds. The function may have run.
            NodeStopped: the node is not running.
        """
        self._state.check_loop()
        loop = asyncio.get_running_loop()
        future: asyncio.Future[T] = loop.create_future()
        deadline = loop.time() + timeout

        def call(raw: RawNode) -> None:
            if future.done():
                return
            try:
                if leader_only and raw.role is not Role.LEADER:
                    raise self.not_leader()
                function(raw, future, deadline)
            except RaftifyError as error:
                future.set_exception(error)
                if isinstance(error, InvariantViolation) or raw.failure is not None:
                    # The core failed. `ReadyLoop` must stop the node with this error as the cause.
                    raise

        self._pending[future] = None
        try:
            self._queue.put_call(call)
            async with asyncio.timeout_at(deadline):
                return await future
        except DeadlineExceeded:
            raise  # it comes from the waiters for an entry, and names the cause
        except TimeoutError:
            raise timed_out(
                "the request was not processed", timeout, "; it may still take effect"
            ) from None
        finally:
            self._pending.pop(future, None)


class RawNodeView(Protocol):
    """The members of `RawNode` that any task may use, because they change nothing.

    `NodeContext` has only this view, so mypy refuses a call such as `context.raw.campaign()`. The
    parts in `node/loop/` get the real object. Other parts queue a function, which receives it:

        context.queue.put_call(lambda raw: raw.campaign())

    Such a function must not keep its argument, because mypy cannot find a later use in another
    task.
    """

    @property
    def role(self) -> Role: ...

    @property
    def term(self) -> int: ...

    @property
    def vote(self) -> int: ...

    @property
    def leader_id(self) -> int: ...

    @property
    def lead_transferee(self) -> int | None: ...

    @property
    def committed(self) -> int: ...

    @property
    def last_index(self) -> int: ...

    @property
    def last_term(self) -> int: ...

    @property
    def uncommitted_size(self) -> int: ...

    @property
    def promotable(self) -> bool: ...

    @property
    def is_leader_silent(self) -> bool: ...

    def match_term(self, index: int, term: int) -> bool: ...

    def is_member(self, node_id: int) -> bool: ...

    def has_quorum(self, node_ids: Collection[int]) -> bool: ...

    def progress(self, node_id: int) -> ProgressStatus | None: ...

    def status(self) -> Status: ...


def first_of_quorum(raw: RawNodeView, values: Iterable[tuple[float, int]]) -> float | None:
    """Return the first of the values whose node completes a quorum, or None.

    Example: of three voters, `[(0.1, 2), (0.4, 1), (0.9, 3)]` gives 0.4, the value of node 1.
    """
    node_ids = set()
    for value, node_id in values:
        node_ids.add(node_id)
        if raw.has_quorum(node_ids):
            return value
    return None
