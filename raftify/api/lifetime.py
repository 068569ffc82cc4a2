"""Runs and stops the node of a `Raft`, and the tasks that run while this node leads.

`NodeLifetime` is a base class of `Raft`, with `run`, `ready`, `quit` and `async with`. Its `run`
creates a `LeaderTask` for each of the state machine's `leader_tasks`. `Raft.on_leader_change`
creates further ones.

A node that has just won an election has not yet applied all entries of earlier terms, and it may be
deposed already. Work that starts at that moment would see an old state. So a `LeaderTask` waits
until the node leads, then requests a read index, and waits until that index is applied.

Example: node 2 wins term 5. After the read index is applied, `start(5)` runs in a separate task. It
raises an exception, which is logged, and it is called again after 0.1 s. The delay doubles up to
30 s. When node 2 loses the leadership, the task of `start` is cancelled. After that task has ended,
`stop(5)` is called. `close` and the stop of the node end a leadership in the same way.

Invariants of a `LeaderTask`:

- The calls of `start` and `stop` never overlap.
- `start` is not called again in a term in which it has returned.
- `stop` is called once for each term in which `start` was called. A cancellation does not
  interrupt it.
- An exception of a callback does not stop the node. `status` names a failed or slow callback.
"""

from __future__ import annotations

import asyncio
import copy
import inspect
import itertools
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial, wraps
from typing import Final, Self

from raftify.api.calls import NodeCalls
from raftify.api.watch import NodeMonitor
from raftify.concurrency.process import in_several_workers, run_in_background, run_node
from raftify.concurrency.tasks import FAILURES, Deadline, InterruptedBlock, run_shielded
from raftify.core.types import INVALID_ID
from raftify.errors import (
    DeadlineExceeded,
    LeaderTransferring,
    NodeRemoved,
    NodeStopped,
    NoLeader,
    NotLeader,
    OutcomeUnknown,
    ProposalDropped,
    RaftifyError,
    StorageLocked,
)
from raftify.errors.arguments import check_bool, seconds
from raftify.errors.effects import without_timeout
from raftify.errors.text import line_logger
from raftify.node.node import RaftNode
from raftify.node.shared.condition import (
    SLOW_SECONDS,
    raise_if_cancelled,
    refuse_generator,
)
from raftify.state_machine import Machine_co
from raftify.wire.report import RunningState

#: Seconds for which a lifespan waits for a locked directory. gunicorn replaces a worker that has
#: not started after 30 s. With a longer wait, several workers would never get their error.
_LOCK_TIMEOUT: Final = 25.0
#: Seconds between two attempts to lock it. A blocking wait for a file lock cannot be cancelled.
_LOCK_INTERVAL: Final = 0.1
#: The time limit of a stop at SIGTERM, in units of `Config.shutdown_timeout`: one each for a slow
#: `apply`, for the last proposals, and for the snapshot.
_SIGTERM_TIMEOUTS: Final = 3
#: The calls of a leader task that the end of its leadership interrupts only by a cancellation.
_CALLS: Final = ("propose", "propose_many", "query", "read", "read_index", "wait_for")

#: Seconds before `start` is called again after an exception. The delay doubles with each failure.
_MIN_DELAY: Final = 0.1
_MAX_DELAY: Final = 30.0
#: Called with the term in which this node leads. A coroutine function runs as a task.
LeaderCallback = Callable[[int], Awaitable[object] | None]


class NodeLifetime(NodeCalls[Machine_co]):
    """Runs the node in `run`, in `async with`, or in the lifespan of a web server."""

    def __init__(
        self,
        create: Callable[[], RaftNode[Machine_co]],
        monitor: NodeMonitor,
        *,
        rejoin: bool,
        stops_at_sigterm: bool,
    ) -> None:
        super().__init__(create, monitor)
        self._rejoin = rejoin
        #: False in the simulation, whose event loop must get no calls from a real thread.
        self._stops_at_sigterm = stops_at_sigterm
        #: The task of `run`, if `async with` has started the node.
        self._task: asyncio.Task[None] | None = None
        #: Cancels the `async with` block if `_task` fails.
        self._block: InterruptedBlock | None = None

    @asynccontextmanager
    async def lifespan(self, app: object, /) -> AsyncIterator[None]:
        """Run the node as long as an ASGI application: `FastAPI(lifespan=raft.lifespan)`.

        It does not wait for a leader, so that the server can always be stopped. If the node fails
        or is removed, the cause is logged, and the process exits at once with code 1. A supervisor
        can then restart it. `app` is not used.

        It waits up to 25 s for a `data_dir` that is locked, because a reload of gunicorn starts the
        new worker while the old one still finishes its requests.

        Raises:
            StorageLocked: the directory is still locked, for example by a second worker.
            RaftifyError: the start has failed; see `run`.
        """
        try:
            await self._wait_for_directory()
            async with run_in_background(self):
                yield
        except StorageLocked as error:
            raise in_several_workers(error) from None

    async def _wait_for_directory(self) -> None:
        """Open the directory as soon as it is free. Raises StorageLocked after `_LOCK_TIMEOUT`."""
        deadline = Deadline(_LOCK_TIMEOUT)
        for attempt in itertools.count():
            try:
                self._node  # noqa: B018 - the first use opens the directory
            except StorageLocked as error:
                if not deadline.remaining():
                    raise
                if attempt == 0:
                    # With the advice, because the server can end this worker before the deadline.
                    line_logger(logging.getLogger("raftify")).warning(
                        "waiting up to %g s for the data directory: %s",
                        _LOCK_TIMEOUT, in_several_workers(error),
                    )  # fmt: skip
            else:
                return
            self._monitor.has_failed_to_start = False  # the node is still starting
            await asyncio.sleep(_LOCK_INTERVAL)

    async def ready(self, *, timeout: float | None = None) -> None:
        """Wait until this node belongs to a cluster with a leader and has caught up.

        A node that joins is a voter then, unless it has `learner=True`. If it replaces a lost
        disk, the old id no longer counts for the quorum, so another member can stop.

        Args:
            timeout: seconds; by default `Config.snapshot_timeout`.

        Raises:
            DeadlineExceeded: not within `timeout`. The message says what the node waits for. If
                the program catches the exception inside the `open` block, the node continues to
                wait, and the call can be repeated.
            NodeStopped: the node stopped. `run` or the `open` block raises the cause.
        """
        state = self._node.state
        timeout = seconds(timeout, self._node.config.snapshot_timeout)
        deadline = Deadline(timeout)

        def is_member() -> bool:
            return state.has_joined() and state.leader_id != INVALID_ID

        try:
            while True:
                await state.wait_until(
                    is_member, timeout=deadline.remaining(), what="joining the cluster"
                )
                await self.read_index(timeout=deadline.remaining(minimum=0.001))
                # Check again: the first check may have seen an outdated membership from the disk.
                if is_member():
                    return
        except (DeadlineExceeded, NoLeader) as error:
            cause = state.explain_delay(without_timeout(error))
            reason = f"it waits for {state.start.waiting_for}" if state.start.waiting_for else cause
            raise DeadlineExceeded(
                f"the node {state.address} is not ready after {timeout:g} s: {reason}"
            ) from error

    async def run(self) -> None:
        """Run the node until `quit` or `leave` is called, or until it fails.

        If the main thread runs the node, and the program has no handler for SIGTERM, that signal
        stops the node as `quit` does. It then ends the process, so this call does not return.

        Raises:
            AddressInUse: another program listens on the port.
            TransportError: this machine does not have the IP address.
            ConfigError: the port is not permitted, a host name other than `localhost` gives only a
                loopback address, or a relative `data_dir` would create a cluster.
            StateMachineError: the state machine raised an exception. The node stops before the next
                entry.
            StorageLocked: another process uses the `data_dir` of `open`.
            StorageError: the disk is full, or the log is damaged or belongs to another cluster.
            NodeRemoved, StoreIdMismatch: the cluster rejects this node permanently.
            PeerRejected: a recovered cluster has replaced that of this node. The node does not
                start again with its data.
            CommittedLogConflict: another member has lost committed entries. Keep this node's data,
                because it may be the only copy of them. The node does not start again with it.
        """
        if self._node.state.running is RunningState.NEW:
            for task in self._node.state_machine.leader_tasks:
                name = getattr(task, "__name__", "leader_tasks")
                LeaderTask(self._node, partial(self._run_leader_task, task), None, name)
        try:
            if self._stops_at_sigterm:
                timeout = _SIGTERM_TIMEOUTS * self._node.config.shutdown_timeout
                await run_node(self._node.run, self._quit_at_sigterm, timeout=timeout)
            else:
                await self._node.run()
        except NodeRemoved as error:
            if not self._rejoin:
                raise
            raise NodeRemoved(
                f"{self._node.state.label} was removed from the cluster while it was stopped. "
                "Start it again: it then joins with a new id"
            ) from error

    async def _quit_at_sigterm(self) -> None:
        node = self._node
        node.logger.info("%s stops, because the process has received SIGTERM", node.state.label)
        if not node.state.stop.is_quitting:
            await node.quit()

    async def _run_leader_task(
        self, task: Callable[[Self, int], Awaitable[object]], term: int
    ) -> None:
        """Call one of `leader_tasks` with a `Raft` whose proposals have `term`."""
        fenced = copy.copy(self)
        fenced._term = term
        for name in _CALLS:
            setattr(fenced, name, prefer_cancellation(getattr(fenced, name), self._node, term))
        await task(fenced, term)

    async def wait_until_stopped(self) -> None:
        """Wait until the node has stopped, for example because it was removed from the cluster.

        Raises:
            RaftifyError: the node failed; see `run`.
        """
        await self._node.wait_until_stopped()

    async def __aenter__(self) -> Self:
        state = self._node.state
        self._task = asyncio.create_task(self.run(), name=f"raftify-{state.node_id}")
        try:
            # The node may have to wait until its host name can be resolved.
            await state.wait_forever_until(lambda: state.running is RunningState.RUNNING)
        except NodeStopped:
            await self._task  # raises the cause
            raise
        except BaseException:
            # `__aexit__` is not called if `__aenter__` fails.
            with suppress(asyncio.CancelledError, RaftifyError):
                await self._quit_and_wait()
            raise
        self._block = InterruptedBlock(self._task)
        return self

    async def __aexit__(self, *_: object) -> None:
        assert self._block is not None
        self._block.end()
        await self._quit_and_wait()  # raises the error that interrupted the block

    async def _quit_and_wait(self) -> None:
        """Stop the node. Raise its error if it failed.

        If the caller is cancelled again, the node still stops before this call ends: the program
        may start the next one with the same port and directory.
        """

        async def wait() -> None:
            assert self._task is not None
            await self._task

        try:
            await self.quit()
        finally:
            await run_shielded(wait())

    async def quit(self, *, handover: bool = True) -> None:
        """Stop this node. It remains a member, and `Raft.open` or `bootstrap` resumes it.

        The program continues, also inside an `async with` block. The end of the block calls `quit`.

        A leader first transfers leadership to a voter that has caught up, which takes a few round
        trips and at most two election timeouts, or longer if all disks are slow. Without a suitable
        voter it makes no transfer. A candidate first waits for the result of its election, for at
        most one election timeout. From this call on, the node accepts no leader transfer.
        The proposals that it has appended get their results, unless it applies no entry for an
        election timeout, or needs more than `Config.shutdown_timeout`. Clients and other members
        send the proposals that it has not appended to another node. An interrupted write raises
        OutcomeUnknown. Other pending calls had no effect, and raise NodeStopped. The node then
        takes a snapshot for its next start, within the same limit.
        Returns when the port, the threads and the storage are released. Cancelling this call does
        not prevent the stop.

        Args:
            handover: False omits the transfer. The others elect a new leader when the port has
                closed.
        """
        check_bool("handover", handover)
        await self._node.quit(handover=handover)


class LeaderTask:
    """Calls `start` when this node becomes leader, and `stop` when it loses leadership.

    Args:
        name: stands for both callbacks in the log and in `status`.
    """

    def __init__(
        self,
        node: RaftNode,
        start: LeaderCallback,
        stop: LeaderCallback | None,
        name: str = "on_leader_change",
    ) -> None:
        self._name = name
        self._node = node
        self._start = start
        self._stop = stop
        #: The last term for which `start` was called.
        self._started_term = 0
        self._task = asyncio.get_running_loop().create_task(
            self._follow(), name=f"raftify-{node.state.node_id}-leader-task"
        )
        node.context.background.add(self._task, "call the leader callbacks")

    async def close(self) -> None:
        """Make no further calls. If this node leads, cancel `start` and call `stop` first."""
        self._task.cancel()
        await asyncio.wait([self._task])

    async def _follow(self) -> None:
        """Run the callbacks for each confirmed leadership, until the node stops."""
        state = self._node.state
        with suppress(NodeStopped):
            while True:
                await state.wait_forever_until(lambda: state.is_leader)
                term = state.term
                if await self._is_confirmed(term):
                    await self._lead(term)
                else:
                    await asyncio.sleep(self._node.config.tick_interval)

    async def _is_confirmed(self, term: int) -> bool:
        """Return True if a quorum confirms that this node leads in `term`.

        The state machine has then applied all entries that were committed in earlier terms.
        """
        node = self._node
        timeout = self._node.config.proposal_timeout
        try:
            index = await node.api.read_index(timeout=timeout)
            await node.state.wait_for_applied(index, timeout=timeout)
        except NodeStopped:
            raise
        except RaftifyError:
            return False
        return self._leads(term)

    def _leads(self, term: int) -> bool:
        return self._node.state.is_leader and self._node.state.term == term

    async def _lead(self, term: int) -> None:
        """Run `start` until the leadership of `term` ends, and then run `stop`."""
        start = asyncio.create_task(self._run_start(term), name=f"raftify-leader-of-term-{term}")
        try:
            await self._node.state.wait_forever_until(lambda: not self._leads(term))
        finally:
            # `close` or the shutdown of the node may cancel this task while `stop` is running.
            await run_shielded(self._end_leadership(start, term))

    async def _run_start(self, term: int) -> None:
        """Call `start` until it returns. After an exception, call it again with a growing delay."""
        loop = asyncio.get_running_loop()
        task = asyncio.current_task()
        delay = _MIN_DELAY
        assert task is not None
        # Leadership may be lost between the creation and the start of this task.
        while self._leads(term):
            self._started_term = term
            started = loop.time()
            # The callback may replace the CancelledError by another exception.
            if await self._call(self._start, term) or task.cancelling():
                return
            if loop.time() - started > _MAX_DELAY:
                delay = _MIN_DELAY  # `start` has worked for a long time, so this failure is new
            await asyncio.sleep(delay)
            delay = min(2 * delay, _MAX_DELAY)

    async def _end_leadership(self, start: asyncio.Task[None], term: int) -> None:
        """Wait for `_run_stop`, and report a delay, because the next `start` waits for it."""
        ending = asyncio.create_task(self._run_stop(start, term))
        while not (await asyncio.wait([ending], timeout=SLOW_SECONDS))[0]:
            delay = (
                "`stop` has not returned" if start.done() else "the cancelled `start` still runs"
            )
            self._node.call_records.record_fault(self._name, f"has not ended term {term}: {delay}")

    async def _run_stop(self, start: asyncio.Task[None], term: int) -> None:
        """Cancel the task `start` and wait for its end. Call `stop` if the callback had begun."""
        start.cancel()
        await asyncio.wait([start])
        if self._stop is not None and self._started_term == term:
            await self._call(self._stop, term)

    async def _call(self, callback: LeaderCallback, term: int) -> bool:
        """Return True if `callback` returned, False if it raised an exception, which is logged."""
        records = self._node.call_records
        try:
            start = records.clock()
            result = callback(term)
            records.record_end(self._name, start)  # a plain function blocks the event loop
            refuse_generator(result)
            if inspect.isawaitable(result):
                await result
        except FAILURES as error:
            raise_if_cancelled(error)
            if callback is self._start and self._is_end_of_term(error, term):
                self._node.logger.info("%s has ended in term %d: %s", self._name, term, error)
                return False
            records.record_failure(self._name, error)
            # An error in the user's code does not stop the node.
            self._node.logger.exception("%s callback failed in term %d", self._name, term)
            return False
        return True

    def _is_end_of_term(self, error: BaseException, term: int) -> bool:
        """Return True if a change of the leader has caused `error`, and no fault of the program."""
        if isinstance(error, LeaderTransferring):
            return True
        return isinstance(error, RaftifyError) and not self._leads(term)


def prefer_cancellation(
    call: Callable[..., Awaitable[object]], node: RaftNode, term: int
) -> Callable[..., Awaitable[object]]:
    """Return `call` for the current task, so that the end of `term` only cancels that task.

    A transfer or a stop fails the calls before the task is cancelled. The error would start a
    `finally` block of the task, and the cancellation would then interrupt that block. So such an
    error waits. It is raised if the transfer fails, or if the cancellation does not reach the call.
    """
    task, state = asyncio.current_task(), node.state
    assert task is not None

    def is_cancellation_due() -> bool:
        if task.cancelling() or task.done():
            return False
        has_lost = not state.is_leader or state.term != term
        return has_lost or state.stop.is_quitting or node.context.raw.lead_transferee is not None

    @wraps(call)
    async def call_in_term(*args: object, **kwargs: object) -> object:
        try:
            return await call(*args, **kwargs)
        except (NotLeader, ProposalDropped, OutcomeUnknown, NodeStopped):
            is_due = is_cancellation_due()
            while is_due:
                # The last pause lets a `TaskGroup` pass the cancellation on to its tasks.
                is_due = is_cancellation_due()
                await asyncio.sleep(node.config.tick_interval)
            raise

    return call_in_term
