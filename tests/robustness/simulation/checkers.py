"""Checks of leader tasks, log archives, and the persistence of removals."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from random import Random

from raftify.api.lifetime import LeaderTask
from raftify.core.types import Entry, Message, MessageType
from raftify.errors import NodeRemoved, NotALogDirectory, RaftifyError
from raftify.settings.peers import Membership
from raftify.storage.log_archive import ArchiveReader
from raftify.storage.log_state import BOOTSTRAP_INDEX
from raftify.testing import CheckFailed
from raftify.testing.fault_injection.context import Actor, RunContext
from raftify.testing.fault_injection.runner import RECOVERY_TIMEOUT
from raftify.testing.simulation.node import CRASH, SimulatedNode
from raftify.testing.simulation.observer import InvariantFailure, NodeView, Observer
from tests.support.inspection import inside

#: Maximum number of seconds that the callbacks of a leader task take to clean up.
_CLEANUP_SECONDS = 0.3
#: Seconds that a task may end later than that.
_STOP_TOLERANCE = 0.05
#: Seconds between two checks for processes without a leader task.
_REGISTRATION_INTERVAL = 0.25
#: Probability that such a check closes a leader task. The next check registers it again.
_CLOSE_PROBABILITY = 0.01


@dataclass(slots=True)
class TaskRun:
    """One execution of a leader task.

    Attributes:
        term: the term for which it was started.
        is_working: True until the `start` callback has ended.
        has_failed: the callback raised an exception, so it is called again.
        lost_at: virtual time at which the node lost leadership of this term.
    """

    term: int
    is_working: bool = True
    has_failed: bool = False
    lost_at: float | None = None


class LeaderTaskChecker(Actor, Observer):
    """Registers a task with `on_leader_change` in each process, and checks when it runs.

    Ignores nodes with a lost disk, because they may have bootstrapped a second cluster.
    """

    is_background = True

    def __init__(self, context: RunContext) -> None:
        super().__init__(context)
        self._proposals = TermBoundProposalChecker(context.term_bound_proposals, context.is_lost)
        context.cluster.observers += [self._proposals, self]
        self._random = Random(f"{context.config.seed}/offices")
        #: By node id: the start count of the process, and its registered task.
        self._registered: dict[int, tuple[int, LeaderTask]] = {}
        #: By node id: the active execution.
        self._active: dict[int, TaskRun] = {}
        self._started: set[tuple[LeaderTask, int]] = set()
        #: By term: the node that executed the task.
        self._leaders: dict[int, int] = {}

    async def run(self) -> None:
        while True:
            for node in self.context.running():
                await self._register(node)
            await asyncio.sleep(_REGISTRATION_INTERVAL)

    async def _register(self, node: SimulatedNode) -> None:
        """Register the task if the process of `node` has none. Otherwise rarely close it."""
        start_count, task = self._registered.get(node.id, (0, None))
        facade, process = node.facade, node.process
        if self.context.is_lost(node.id):
            return
        if facade is None or process is None or node.frozen or inside(node).state.has_ended():
            return
        if start_count != node.start_count:
            callbacks = TaskCallbacks(self, node, Random(self._random.getrandbits(64)))
            task = process.run(facade.on_leader_change, callbacks.start, callbacks.stop)
            callbacks.task = task
            self._registered[node.id] = (node.start_count, task)
        elif task is not None and self._random.random() < _CLOSE_PROBABILITY:
            del self._registered[node.id]
            closing = task
            try:
                await node.call(lambda _raft: closing.close())
            except RaftifyError:
                return
            self.context.observations["leader task closed"] += 1
            if node.id in self._active and node.start_count == start_count:
                raise CheckFailed(
                    f"{node} closed its leader task, but still executes {self._active[node.id]}"
                )

    async def check(self, members: list[SimulatedNode]) -> None:
        """Check that only the leader executes its task.

        Raises:
            CheckFailed: this is not the case within `RECOVERY_TIMEOUT`.
        """
        leader = await self.context.cluster.leader()

        def only_leader_is_active() -> bool:
            active = {node_id: run.term for node_id, run in self._active.items()}
            return active == {leader.id: inside(leader).term}

        try:
            await self.context.cluster.until(only_leader_is_active, RECOVERY_TIMEOUT)
        except TimeoutError:
            raise CheckFailed(
                f"{leader} is leader, but the active leader tasks are {self._active}"
            ) from None

    # -- callbacks of the tasks ---------------------------------------------------------------

    def on_task_start(self, node: SimulatedNode, task: LeaderTask, term: int) -> TaskRun:
        context, state = self.context, inside(node).state
        if context.is_lost(node.id):
            run = self._active[node.id] = TaskRun(term)
            return run
        context.observations["leader task started"] += 1
        previous = self._active.get(node.id)
        is_repeated = (
            previous is not None
            and previous.term == term
            and previous.has_failed
            and not previous.is_working
        )
        context.observations["leader task repeated"] += is_repeated
        if previous is not None and not is_repeated:
            context.fail(f"{node} starts its task for term {term} during {previous}")
        if ((task, term) in self._started and not is_repeated) or self._leaders.setdefault(
            term, node.id
        ) != node.id:
            context.fail(f"{node} starts a second task for term {term}")
        if not (state.is_leader and state.term == term):
            context.fail(
                f"{node} starts its task for term {term}, but is {state.role.name} of {state.term}"
            )
        last_index = self._proposals.last_applied_before(term)
        if state.applied < last_index:
            context.fail(
                f"{node} starts its task for term {term} at applied index {state.applied}, but "
                f"entry {last_index} was committed in an earlier term"
            )
        self._started.add((task, term))
        run = self._active[node.id] = TaskRun(term)
        return run

    def on_task_stop(self, node: SimulatedNode, term: int) -> None:
        """Check a call of the `stop` callback."""
        context, run = self.context, self._active.get(node.id)
        if context.is_lost(node.id):
            return
        if run is None or run.term != term or run.is_working:
            context.fail(f"{node} stops its task for term {term}, but executes {run}")
            return
        late = 0.0 if run.lost_at is None else context.now - run.lost_at
        machine = context.machine_of(node)
        had_timing_fault = machine.timing_fault_until >= context.now - late
        if late > _CLEANUP_SECONDS + _STOP_TOLERANCE and not had_timing_fault:
            context.fail(f"{node} stops its task for term {term} {late} s after it lost leadership")

    def on_task_stopped(self, node: SimulatedNode) -> None:
        self._active.pop(node.id, None)
        self.context.observations["leader task stopped"] += 1

    # -- events of the nodes ------------------------------------------------------------------

    def on_step(self, node: NodeView) -> None:
        run = self._active.get(node.id)
        if run is not None and run.lost_at is None:
            core = node.raft
            if core is not None and (core.term != run.term or core.leader_id != node.id):
                run.lost_at = self.context.now

    def on_end(self, node: NodeView, how: str) -> None:
        run = self._active.pop(node.id, None)
        if run is not None and how != CRASH and not self.context.is_lost(node.id):
            raise InvariantFailure(
                "LeaderTaskStopped", "Raft.on_leader_change", f"node {node.id} ended during {run}"
            )


class TaskCallbacks:
    """The callbacks of one call of `on_leader_change`."""

    def __init__(self, checker: LeaderTaskChecker, node: SimulatedNode, random: Random) -> None:
        self._checker = checker
        self._context = checker.context
        self._node = node
        self._random = random
        self.task: LeaderTask

    def start(self, term: int) -> object:
        """Start the task. Some tasks are plain functions, most are coroutines."""
        run = self._checker.on_task_start(self._node, self.task, term)
        if self._random.random() < 0.2:
            run.is_working = False
            return None
        return self._work(run)

    async def _work(self, run: TaskRun) -> None:
        random = self._random
        try:
            if random.random() < 0.1:
                run.has_failed = True
                raise ValueError("simulated error of a leader task")
            while True:
                await asyncio.sleep(random.uniform(0.1, 6))
                if not self._context.over:
                    await self._write(run.term)
        finally:
            # The cleanup may take some time. If the task failed, it can also be cancelled here.
            try:
                await asyncio.sleep(random.choice([0.0, 0.0, _CLEANUP_SECONDS / 2]))
            finally:
                run.is_working = False

    async def stop(self, term: int) -> None:
        """Stop the task. This may also take some time."""
        self._checker.on_task_stop(self._node, term)
        await asyncio.sleep(self._random.choice([0.0, 0.0, _CLEANUP_SECONDS / 2]))
        self._checker.on_task_stopped(self._node)

    async def _write(self, term: int) -> None:
        """Propose an entry that is valid only in `term`."""
        context = self._context
        number = context.next_number()
        operation = context.workload.draw_write(self._random, number)
        data = context.workload.encode(operation, number)
        call = context.recorder.call(f"job {number}", operation)
        context.writes.append((number, call))
        context.record_term_bound_proposal(data, term)
        facade = self._node.facade
        assert facade is not None
        try:
            result = await facade.propose(data, term=term, timeout=3.0)
        except RaftifyError as error:
            if isinstance(error, context.recorder.no_effect_errors):
                call.failed()
            else:
                call.unknown()
        except asyncio.CancelledError:
            call.unknown()
            raise
        else:
            call.ok(context.workload.decode(operation, result))


class TermBoundProposalChecker(Observer):
    """Checks that a proposal for a single term is never committed in another term.

    Args:
        proposals: the proposals and their terms.
        is_lost: returns True for nodes with a lost disk, which are ignored.
    """

    def __init__(self, proposals: Mapping[bytes, int], is_lost: Callable[[int], bool]) -> None:
        self._proposals = proposals
        self._is_lost = is_lost
        #: The last applied index of each term.
        self._applied: dict[int, int] = {}

    def on_apply(self, node: NodeView, entries: Sequence[Entry], results: Sequence[bytes]) -> None:
        if self._is_lost(node.id):
            return
        for entry in entries:
            term = self._proposals.get(entry.data)
            if term is not None and entry.term != term:
                raise InvariantFailure(
                    "TermBoundProposal",
                    "Raft.propose",
                    f"node {node.id} applied {entry.data[:80]!r} in term {entry.term}, but it was "
                    f"proposed for term {term} only",
                )
            if entry.index > self._applied.get(entry.term, 0):
                self._applied[entry.term] = entry.index

    def last_applied_before(self, term: int) -> int:
        """Return the last index that any node applied from terms before `term`."""
        return max((index for t, index in self._applied.items() if t < term), default=0)


class ArchiveChecker(Actor, Observer):
    """Checks that the log and the archive of each member contain all committed entries.

    Entries that a received snapshot covers may be missing.
    """

    def __init__(self, context: RunContext) -> None:
        super().__init__(context)
        context.cluster.observers.append(self)
        #: By index: term and data of the committed entry.
        self._committed: dict[int, tuple[int, bytes]] = {}
        #: By node id: the indexes of the snapshots that were sent to it.
        self._snapshots: dict[int, set[int]] = {}

    def on_apply(self, node: NodeView, entries: Sequence[Entry], results: Sequence[bytes]) -> None:
        for entry in entries:
            self._committed.setdefault(entry.index, (entry.term, entry.data))

    def on_send(self, node: NodeView, message: Message) -> None:
        if message.msg_type is MessageType.SNAPSHOT:
            assert message.snapshot is not None
            self._snapshots.setdefault(message.to, set()).add(message.snapshot.metadata.index)

    async def check(self, members: list[SimulatedNode]) -> None:
        """Read the archives of all members.

        Raises:
            CheckFailed: an entry is missing, or differs from the committed one.
            StorageError: an archive cannot be read.
        """
        for node in members:
            self._check_node(node)

    def _check_node(self, node: SimulatedNode) -> None:
        first_index = inside(node).storage.first_index()
        next_index = BOOTSTRAP_INDEX + 1
        for entry in _archived_entries(node):
            self.context.observations["archived entries"] += 1
            committed = self._committed.get(entry.index)
            if committed is not None and committed != (entry.term, entry.data):
                raise CheckFailed(f"{node} archived {entry}, but committed was {committed}")
            self._check_gap(node, next_index, min(entry.index, first_index))
            next_index = entry.index + 1
        self._check_gap(node, next_index, first_index)

    def _check_gap(self, node: SimulatedNode, low: int, high: int) -> None:
        """Check that `[low, high)` is empty or covered by a snapshot that was sent to `node`."""
        if low < high and high - 1 not in self._snapshots.get(node.id, ()):
            raise CheckFailed(
                f"neither the log nor the archive of {node} has the entries [{low}, {high})"
            )


def _archived_entries(node: SimulatedNode) -> Iterator[Entry]:
    folder = inside(node).storage.archive_folder(Path())
    try:
        reader = ArchiveReader(folder)
    except NotALogDirectory:
        return
    yield from reader.entries(0, reader.last_index + 1, skip_gaps=True)


class RemovalChecker(Observer):
    """Checks that a quorum has persisted a removal before anybody relies on it.

    Until then the remaining voters may need the vote of the removed node (etcd-io/etcd#10563). So
    the node must not stop, and the caller must not receive the confirmation.

    Args:
        is_lost: returns True for nodes with a lost disk. The checker assumes that they had
            persisted the removal.
    """

    def __init__(self, is_lost: Callable[[int], bool]) -> None:
        self._is_lost = is_lost
        self._nodes: dict[int, NodeView] = {}

    def on_start(self, node: NodeView) -> None:
        self._nodes[node.id] = node

    def on_end(self, node: NodeView, how: str) -> None:
        if how == NodeRemoved.__name__ and not self._is_lost(node.id):
            self.check_may_stop(node.id)

    def check_may_stop(self, node_id: int) -> None:
        """Check that the removed node `node_id` may stop permanently.

        More than half of the other voters in its own membership must have persisted the removal, or
        more than half of the voters in a later membership.
        """
        own = self._membership(node_id)
        others = () if own is None else {*own.conf_state.voters} - {node_id}
        persisted = self._nodes_where(lambda membership: membership.was_removed(node_id))
        if others and not self._have_quorum(persisted, others):
            self._fail(
                f"node {node_id} ended because it was removed, but of its other voters "
                f"{sorted(others)} only {persisted} have persisted the removal"
            )

    def check_persisted(self, membership: Membership) -> None:
        """Check that more than half of the voters have persisted `membership` or a later one.

        Called after a change that removed a vote was confirmed.
        """
        persisted = self._nodes_where(lambda other: other.index >= membership.index)
        if not self._have_quorum(persisted, membership.conf_state.voters):
            self._fail(
                f"a change that removed votes was confirmed, but of the remaining voters "
                f"{membership.conf_state.voters} only {persisted} have persisted it"
            )

    def _nodes_where(self, condition: Callable[[Membership], bool]) -> list[int]:
        """Return the nodes whose persisted membership satisfies `condition`, or is lost."""
        memberships = {node_id: self._membership(node_id) for node_id in self._nodes}
        return [i for i, each in memberships.items() if each is None or condition(each)]

    def _have_quorum(self, node_ids: list[int], voters: Collection[int]) -> bool:
        """Return True if `node_ids` are a majority of `voters`, or of the voters of one of them."""
        memberships = [self._membership(node_id) for node_id in node_ids]
        later = [each.conf_state.voters for each in memberships if each is not None]
        return any(_is_majority(node_ids, each) for each in (voters, *later))

    def _membership(self, node_id: int) -> Membership | None:
        """Return the persisted membership of `node_id`, or None if its disk was lost or reused."""
        node = self._nodes[node_id]
        return None if node.id != node_id or self._is_lost(node_id) else node.disk.membership

    def _fail(self, reason: str) -> None:
        cites = 'decisions "Durable membership" and "Stopping a removed node"'
        raise InvariantFailure("RemovalPersisted", cites, reason)


def _is_majority(node_ids: Collection[int], voters: Collection[int]) -> bool:
    return 2 * len({*node_ids} & {*voters}) > len(voters)
