"""Random orders of the steps of a request, with real executors and stores but without a cluster.

`Pipeline` keeps the steps in a safe order. This run does not, so only the ids of the entries and
the sessions protect the state: an executor resets although entries are still on their way, and a
member executes before it has applied the log, or after it was deposed.
"""

from __future__ import annotations

import itertools
from collections import Counter, deque
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from random import Random

from addons.objects.tests.robustness.simulation.audit import Audit, AuditedExecutor, outcome_of
from addons.objects.tests.robustness.simulation.depot import DEPOT, DICE, draw_call
from raftify.callers import REQUEST, SESSION_PREFIX
from raftify.errors import RejectEntry
from raftify.sessions import OPEN_ENTRY
from raftify.testing.errors import CheckFailed
from raftify_objects.leader.executor import Batch, ExecutorJob, Request
from raftify_objects.leader.sessions import Refusal
from raftify_objects.store.records import StoreReader
from raftify_objects.store.replica import Replica
from raftify_objects.values.methods import Method

_STEPS = 300


@dataclass(eq=False)
class _Call:
    number: int
    session: int
    method: Method
    data: bytes
    attempts: int = 0


@dataclass(eq=False)
class _Work:
    term: int
    batch: Batch
    calls: list[_Call]


@dataclass
class _Member:
    replica: Replica
    applied: int = 0
    #: The last term in which it was elected.
    term: int = 0
    counter: Iterator[int] = field(default_factory=lambda: itertools.count(1))
    must_reset: bool = False
    unsent: deque[_Work] = field(default_factory=deque)
    #: By index.
    waiting: dict[int, _Work] = field(default_factory=dict)


def _data_directories(parent: Path | None) -> list[Path | None]:
    """Create the data directories of the three members. Without `parent`, each is None."""
    if parent is None:
        return [None] * 3
    paths = [parent / name for name in "abc"]
    for path in paths:
        path.mkdir(parents=True)
    return [*paths]


class _StepRun:
    def __init__(self, seed: int, directory: Path | None, *, is_orderly: bool) -> None:
        DICE.seed(seed)
        self.random, self.is_orderly, self.audit = Random(seed), is_orderly, Audit(Counter())
        self.members = [_Member(Replica(path)) for path in _data_directories(directory)]
        for member in self.members:
            member.replica.reset()
            member.replica.entry_is_from_leader = True
        self.executors = {
            id(m): AuditedExecutor(self.audit, partial(self.open_reader, m), lambda: 0.0)
            for m in self.members
        }
        self.leader, self.term, self.first_index = self.members[0], 1, 0
        self.leader.term = 1
        self.log: list[bytes] = []
        self.committed = 0
        self.pending: list[_Call] = []
        #: The network can deliver them again, also after their result.
        self.repeatable: deque[_Call] = deque(maxlen=20)
        start, opened = self.run_job(self.leader, []), self.run_job(self.leader, [OPEN_ENTRY] * 3)
        self.sessions = [int.from_bytes(r) for r in opened.results if isinstance(r, bytes)]
        self.log += [start.entry, opened.entry]
        self.settle()

    def open_reader(self, member: _Member) -> StoreReader:
        """The store applies entries while the executor uses its snapshot."""
        if member.replica.needs_clean_up:
            self.audit.counts["readers with pending ranges"] += 1
            member.replica.clean_up()
        reader = member.replica.reader()
        self.apply(member)
        return reader

    def run_job(self, member: _Member, data: list[bytes], space: int = 1 << 30) -> Batch:
        is_reset, member.must_reset = member.must_reset, False
        new_id, requests = (member.term, next(member.counter)), [Request(d, 0, 0) for d in data]
        return self.executors[id(member)].run(
            ExecutorJob(new_id, "uid", 0.0, is_reset, space, requests)
        )

    def new_call(self) -> _Call:
        number, session = self.audit.start_call(), self.random.choice(self.sessions)
        command, *args = draw_call(self.random)
        method = DEPOT.commands[command.__name__]
        lowest = min([number, *(call.number for call in self.pending if call.session == session)])
        header = REQUEST.pack(SESSION_PREFIX, session, number, lowest)
        call = _Call(number, session, method, header + method.encode_call((number, *args), {}))
        self.pending.append(call)
        return call

    def execute(self, member: _Member, calls: list[_Call], space: int = 1 << 30) -> None:
        is_ready = member is self.leader and member.applied >= self.first_index
        if not calls or not member.term or (self.is_orderly and not is_ready):
            return
        for call in calls:
            call.attempts += 1
        self.repeatable += calls
        work = _Work(member.term, self.run_job(member, [call.data for call in calls], space), calls)
        if work.batch.entry:
            member.unsent.append(work)
        else:
            self.answer(work)

    def append(self, member: _Member, *, may_fail: bool) -> None:
        work = member.unsent.popleft()
        if work.term != self.term or (may_fail and self.random.random() < 0.1):
            member.must_reset |= self.random.random() < 0.7  # the leader can learn of it late
        else:
            self.log.append(work.batch.entry)
            member.waiting[len(self.log)] = work

    def apply(self, member: _Member) -> None:
        if member.applied == self.committed:
            return
        member.applied += 1
        data, work = self.log[member.applied - 1], member.waiting.pop(member.applied, None)
        try:
            is_accepted = bool(data) and member.replica.apply(data) == b""
        except RejectEntry:
            is_accepted = False
        self.audit.on_apply(member.applied, data, is_accepted=is_accepted)
        if work is not None and is_accepted and work.batch.entry is data:
            self.answer(work)
        elif work is not None:
            member.must_reset = True

    def answer(self, work: _Work) -> None:
        for call, result in zip(work.calls, work.batch.results, strict=True):
            if call not in self.pending:
                continue
            if isinstance(result, bytes):
                self.audit.on_result(call.number, outcome_of(call.method, result))
            elif result is not Refusal.QUOTA:
                raise CheckFailed(f"call {call.number} got {result.name}")
            elif call.attempts > 1:
                continue  # like `Session`: another attempt can still take effect
            else:
                self.audit.on_rejection(call.number)
                self.repeatable = deque((c for c in self.repeatable if c is not call), maxlen=20)
            self.pending.remove(call)

    def elect(self) -> None:
        self.term += 1
        self.leader = self.random.choice(self.members)
        self.leader.term, self.leader.must_reset = self.term, True
        self.log[self.random.randint(self.committed, len(self.log)) :] = [b""]
        self.first_index = len(self.log)

    def step(self) -> None:
        random = self.random
        chance, anyone = random.random(), random.choice(self.members)
        member = self.leader if random.random() < 0.9 else anyone
        if chance < 0.25:
            old = [*self.pending, *self.repeatable]
            calls = [
                random.choice(old) if old and random.random() < 0.35 else self.new_call()
                for _ in range(random.randint(1, 4))
            ]
            self.execute(member, calls, random.choice([0, *[1 << 30] * 9]))
        elif chance < 0.5:
            if member.unsent:
                self.append(member, may_fail=True)
        elif chance < 0.62:
            self.committed = random.randint(self.committed, len(self.log))
        elif chance < 0.93:
            for _ in range(random.randint(1, 4)):
                self.apply(random.choice([member, anyone]))
        elif chance < 0.97:
            member.must_reset = True
        elif chance < 0.985:
            self.elect()
        elif anyone is not self.leader:  # a snapshot, or a restart from an older one
            source = random.choice(self.members)
            anyone.replica.restore(source.replica.encode())
            anyone.applied = source.applied

    def settle(self) -> None:
        """Append, commit and apply all entries."""
        for member in self.members:
            while member.unsent:
                self.append(member, may_fail=False)
        self.committed = len(self.log)
        for member in self.members:
            while member.applied < self.committed:
                self.apply(member)


def run_steps(
    seed: int, directory: Path | None = None, *, is_orderly: bool = False
) -> Counter[str]:
    """Execute the run of `seed`, and return its statistics. Raises CheckFailed.

    Args:
        directory: an empty directory for the files of the records. None keeps them in memory.
        is_orderly: only the current leader executes, after it has applied the earlier terms.
    """
    run = _StepRun(seed, directory, is_orderly=is_orderly)
    with ExitStack() as stack:
        for member in run.members:
            stack.callback(member.replica.close, None)
        return _execute(run)


def _execute(run: _StepRun) -> Counter[str]:
    for _ in range(_STEPS):
        run.step()
    run.settle()
    run.leader.must_reset = True
    run.execute(run.leader, [*run.pending])
    run.settle()
    if run.pending:
        raise CheckFailed(f"{len(run.pending)} calls have no result after the faults")
    run.audit.finish([member.replica for member in run.members])
    return run.audit.counts
