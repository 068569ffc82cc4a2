"""The CPU times of passes, lookups, writes and visits on one LMDB file, without a cluster."""

from __future__ import annotations

import math
import random
import tempfile
from collections.abc import Callable, Sequence
from contextlib import closing
from functools import partial
from pathlib import Path
from statistics import median
from time import thread_time

from msgspec import msgpack

from benchmarks.driver import InvalidRun
from benchmarks.run import Run
from benchmarks.upgrades.shop import FILL_RECORDS, ExactShop, IndexedShop, Shop, code_of
from raftify import State
from raftify.objects.jobs.claims import Claim, decode_claimed
from raftify.objects.jobs.steps import JobStep, RunTimer, StepTransaction
from raftify.objects.state.context import Context
from raftify.objects.state.definition import definition_of
from raftify.objects.state.transaction import run_command, run_function
from raftify.objects.store.lmdb.file import LmdbRecords
from raftify.objects.store.records import SHAPE, Changes
from raftify.objects.upgrades.steps import Upgrade

LEADER, APPLY = "leader, µs", "apply, µs"
BY_KEY, BY_INDEX, RATIO = "by key, µs", "by index, µs", "ratio"
#: The number of the lookups or writes in one measurement.
_CALLS = 1000
#: A `for_each` ends after this number of visits, because the later ones cost the same.
_VISITS = 10_000
_WRITES = {
    "raise_price": "change another field",
    "recode": "change the code",
    "insert": "insert",
}
_SWEEPS = {"raise_all": "for_each, another field", "recode_all": "for_each, the code"}
_WRITES_NOTE = (
    "CPU time for one record of three fields, without the log. The index is a unique one on the "
    "code, which is random. The leader runs the code, and each member applies the changes."
)
_LOOKUPS_NOTE = "CPU time for one random record. A read includes the start of its transaction."


class Store:
    """Runs transactions like a leader, applies them, and adds up both CPU times."""

    def __init__(self, records: LmdbRecords) -> None:
        self._records = records
        self._definition = definition_of(Shop)
        self._shape: bytes | None = None
        self._revision = 0
        self._leader_seconds = 0.0
        self._apply_seconds = 0.0

    def take_costs(self, count: int) -> dict[str, float]:
        """Return the times since the last call, for one of `count` records."""
        leader = self._leader_seconds
        self._leader_seconds = 0.0
        apply = self._apply_seconds
        self._apply_seconds = 0.0
        return {LEADER: 1e6 * leader / count, APPLY: 1e6 * apply / count}

    def _context(self) -> Context:
        self._revision += 1
        context = Context(self._revision, 1e9, float(self._revision))
        context._shape = self._shape  # as the leader does
        return context

    def _commit(self, start: float, *changes: Changes | None) -> None:
        """Apply one log entry. The work of the leader has begun at the CPU time `start`."""
        entry = msgpack.encode([each for each in changes if each is not None])
        middle = thread_time()
        self._records.write(*msgpack.decode(entry, type=list[Changes]))
        self._leader_seconds += middle - start
        self._apply_seconds += thread_time() - middle

    def install(self, release: type[State]) -> None:
        self._definition = definition_of(release)
        self._shape = None
        upgrade = Upgrade(self._definition, thread_time)
        while True:
            start = thread_time()
            with closing(self._records.reader()) as view:
                step = upgrade.next_step(view, self._context())
                if step is None:
                    self._shape = view.get(SHAPE)
                    break
            self._commit(start, step.changes)
        while self._records.has_pending_ranges:
            start = thread_time()
            self._records.free()
            self._apply_seconds += thread_time() - start

    def call(self, name: str, *arguments: Sequence[object]) -> None:
        """Run a command once for each of `arguments`. The calls must use different records."""
        definition = self._definition
        calls = [definition.commands[name].encode_call(each, {}) for each in arguments]
        start = thread_time()
        with closing(self._records.reader()) as view:
            outcomes = [run_command(definition, view, call, self._context()) for call in calls]
        if not all(outcome.is_final for outcome in outcomes):
            raise InvalidRun(f"the command {name} has failed")
        self._commit(start, *(outcome.changes for outcome in outcomes))

    def run_sweep(self, name: str) -> int:
        """Run the `for_each` that the command `name` creates. Return the number of visits."""
        self.call(name, ())
        visits = 0
        while visits < _VISITS and (jobs := decode_claimed(self._step(Claim())[0]).jobs):
            for job in jobs:
                visits += self._step(RunTimer(job.name, job.key, job.attempts, job.command))[1]
        self.call("cancel_sweep", ())
        return visits

    def _step(self, step: JobStep) -> tuple[bytes, int]:
        """Return the result of a step of the jobs, and the number of its visits."""
        start = thread_time()
        with closing(self._records.reader()) as view:
            context = self._context()
            transaction = StepTransaction(self._definition, view, context, math.inf, thread_time)
            outcome = transaction.run(step)
        self._commit(start, *(visit.changes for visit in transaction.visits), outcome.changes)
        return outcome.result, len(transaction.visits)

    def time_reads(self, reads: Sequence[Callable[[IndexedShop], bool]]) -> float:
        """Return the CPU seconds of `reads`. Each returns True if it has found its records."""
        context = self._context()
        with closing(self._records.reader()) as view:
            start = thread_time()
            if not all(run_function(self._definition, view, read, context) for read in reads):
                raise InvalidRun("a lookup has found no record")
            return thread_time() - start


def _find_numbers(numbers: Sequence[int], shop: IndexedShop) -> bool:
    return all(shop.items[number] for number in numbers)


def _find_codes(codes: Sequence[str], shop: IndexedShop) -> bool:
    return all(shop.by_code[code].first() for code in codes)


def _measure_lookups(store: Store, size: int, per_read: int, rounds: int) -> dict[str, float]:
    """Alternate between both kinds, so that other programs disturb them equally."""
    by_key = []
    by_index = []
    for _ in range(rounds):
        groups = [random.sample(range(size), per_read) for _ in range(2 * _CALLS // per_read)]
        codes = [[*map(code_of, group)] for group in groups[1::2]]
        by_key.append(store.time_reads([partial(_find_numbers, each) for each in groups[::2]]))
        by_index.append(store.time_reads([partial(_find_codes, each) for each in codes]))
    key, index = (1e6 * median(seconds) / _CALLS for seconds in (by_key, by_index))
    return {BY_KEY: key, BY_INDEX: index, RATIO: index / key}


def _measure_writes(store: Store, size: int, first_new: int) -> dict[str, dict[str, float]]:
    """Return the costs of each kind of write. The inserted keys begin at `first_new`."""
    costs = {}
    count = min(size, _CALLS)
    for name, row in _WRITES.items():
        is_new = name == "insert"
        numbers = range(first_new, first_new + count) if is_new else range(size)
        calls = [(number,) for number in random.sample(numbers, count)]
        store.call(name, *calls)
        costs[row] = store.take_costs(count)
        if name == "recode":
            store.call(name, *calls)  # restore the codes, which the lookups need
            store.take_costs(count)
    return costs


def _measure_size(run: Run, store: Store, size: int) -> None:
    table = run.results.table(f"Changes of one of {size:,} records", _WRITES_NOTE)
    store.install(Shop)
    for start in range(0, size, FILL_RECORDS):
        store.call("fill", (start, min(start + FILL_RECORDS, size)))
    store.take_costs(size)
    store.install(ExactShop)
    table.record("a migration", store.take_costs(size))
    for row, costs in _measure_writes(store, size, first_new=size).items():
        table.record(f"no index: {row}", costs)
    table.record("no index: for_each", store.take_costs(store.run_sweep("raise_all")))
    store.install(IndexedShop)
    table.record("the build of the index", store.take_costs(size + min(size, _CALLS)))
    lookups = run.results.table("Lookups", _LOOKUPS_NOTE)
    for per_read, row in ((1, "a read with one lookup"), (100, "one of 100 lookups in a read")):
        values = _measure_lookups(store, size, per_read, rounds=1 if run.arguments.quick else 9)
        lookups.record(f"{size:,} records: {row}", values)
        run.results.add_target(f"{size:,} records, {row}: ratio", values[RATIO], 5, at_most=True)
    for row, costs in _measure_writes(store, size, first_new=2 * size).items():
        table.record(f"index: {row}", costs)
    for name, row in _SWEEPS.items():
        table.record(f"index: {row}", store.take_costs(store.run_sweep(name)))


def measure_store(run: Run, sizes: Sequence[int]) -> None:
    for size in sizes:
        with (
            tempfile.TemporaryDirectory(prefix="work-", dir=run.directory) as directory,
            closing(LmdbRecords(Path(directory) / "records")) as records,
        ):
            _measure_size(run, Store(records), size)
