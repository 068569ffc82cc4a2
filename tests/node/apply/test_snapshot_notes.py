"""A plain state machine is checked through its own methods, and a correct one passes."""

import asyncio
import gzip
import heapq
import itertools
import json
import logging
import pickle
import threading
import time
from contextlib import contextmanager, suppress
from dataclasses import dataclass

import pytest

import raftify
from raftify import AbstractStateMachine, ApplyFailed, ConfigError, QueryFailed, RejectEntry
from raftify.features.failed_entries import FailedEntries
from raftify.state_machine.checks import CallChecks
from tests.support.inspection import inside
from tests.support.simulation import follower, simulated

pytestmark = pytest.mark.slow


class Bank(AbstractStateMachine):
    """An entry is the name of an account, which gets one cent."""

    def __init__(self):
        self.cents = {"ann": 100}

    def apply(self, data):
        if data == b"reject":
            raise RejectEntry("no such account")
        if data == b"debit and reject":
            self.cents["ann"] -= 30
            raise RejectEntry("no such account")
        self.add(data.decode())
        return b""

    def add(self, name):
        self.cents[name] = self.cents.get(name, 0) + 1

    def query(self, data):
        return b"%d" % self.cents.setdefault(data.decode(), 0)

    def snapshot(self):
        return json.dumps(self.cents).encode()

    def restore(self, data):
        self.cents = json.loads(data)


class WaitingBank(Bank):
    async def apply(self, data):
        return super().apply(data)

    async def query(self, data):
        return super().query(data)

    async def snapshot(self):
        return super().snapshot()

    async def restore(self, data):
        super().restore(data)


class WithArgument(Bank):
    """The default `decode` cannot create it."""

    def __init__(self, logger):
        super().__init__()
        self.logger = logger


async def begin(cluster, machine):
    cluster.make_machine = machine
    await cluster.start(3, first_leader=1)
    return await cluster.leader()


async def cents_of(cluster):
    await cluster.converge()
    return [await node.raft.read(lambda bank: bank.cents) for node in cluster.running()]


banks = pytest.mark.parametrize("machine", [Bank, WaitingBank, lambda: WithArgument(logging.root)])


@banks
@simulated(0)
async def test_a_change_before_a_rejection_or_in_a_read_has_no_effect(cluster, machine):
    leader = await begin(cluster, machine)
    node = await follower(cluster)
    await leader.raft.propose(b"ann")
    for _ in range(2):
        with pytest.raises(ApplyFailed, match="`cents` before RejectEntry"):
            await leader.raft.propose(b"debit and reject")
    with pytest.raises(QueryFailed, match="has changed `cents`"):
        await node.raft.query(b"bob")
    with pytest.raises(ConfigError, match="has changed `cents`"):
        await node.raft.read(lambda bank: bank.cents.clear())
    (await leader.raft.read(lambda bank: bank.cents)).clear()
    assert await cents_of(cluster) == [{"ann": 101}] * 3


class Account:
    def __init__(self):
        self.history = [1]
        self.lock = threading.Lock()


@dataclass
class Page:
    accounts: list


def test_the_result_of_a_read_shares_only_objects_without_data():
    bank, account, marker, event = Bank(), Account(), object(), asyncio.Event()
    page, *others = bank.copy_result([Page([account]), marker, event, bank])
    page.accounts[0].history.clear()
    assert account.history == [1]
    assert page.accounts[0].lock is account.lock
    assert others == [marker, event, bank]


def test_a_large_result_is_copied_only_at_its_top():
    rows = [[number] for number in range(10_000)]
    result = Bank().copy_result(rows)
    assert result is not rows
    assert result[0] is rows[0]


# -- correct machines ---------------------------------------------------------------------------


class WithResources(Bank):
    def __init__(self):
        super().__init__()
        self.lock = threading.Lock()
        self.logger = logging.getLogger("bank")
        self.changed = threading.Event()
        self.listeners = [threading.Event()]

    def add(self, name):
        with self.lock:
            super().add(name)
            self.logger.debug("added")
            self.changed.set()
            self.listeners.clear()

    def snapshot(self):
        with self.lock:
            return super().snapshot()


class WithLockedBatch(WithResources):
    """A snapshot in its block would wait forever."""

    @contextmanager
    def batch(self):
        with self.lock:
            yield

    def add(self, name):
        Bank.add(self, name)


class WithCache(WithResources):
    def __init__(self):
        super().__init__()
        self.last = None

    def add(self, name):
        with self.lock, raftify.not_replicated():
            self.last = name
        super().add(name)


class WithCacheOfQueries(Bank):
    def __init__(self):
        super().__init__()
        self.answers = {}

    def add(self, name):
        super().add(name)
        self.answers.pop(name, None)

    def query(self, data):
        return self.answers.setdefault(data.decode(), super().query(data))

    def restore(self, data):
        super().restore(data)
        self.answers = {}


class WithPickledSet(Bank):
    def __init__(self):
        super().__init__()
        self.names = set()
        self.queries = 0

    def add(self, name):
        super().add(name)
        self.names ^= {name, name * 2}

    def query(self, data):
        self.queries += 1
        return super().query(data)

    def snapshot(self):
        return pickle.dumps((self.cents, self.names))

    def restore(self, data):
        self.cents, self.names = pickle.loads(data)


class WithTimeInSnapshot(WithCacheOfQueries):
    seconds = itertools.count()

    def snapshot(self):
        return gzip.compress(super().snapshot(), mtime=next(self.seconds))

    def restore(self, data):
        super().restore(gzip.decompress(data))


class WithTimeAndArgument(WithArgument, WithTimeInSnapshot):
    pass


class WithOtherForms(Bank):
    """JSON sorts its keys, turns its tuples into lists, and has a NaN."""

    def __init__(self):
        super().__init__()
        self.history = []

    def add(self, name):
        super().add(name)
        self.history = [*self.history[-3:], (name, float("nan"))]

    def snapshot(self):
        return json.dumps([self.cents, self.history], sort_keys=True).encode()

    def restore(self, data):
        self.cents, self.history = json.loads(data)


class WithBuffer(Bank):
    """A restore puts the buffered names into the other list."""

    def __init__(self):
        super().__init__()
        self.names, self.buffer = [], []

    def add(self, name):
        super().add(name)
        self.buffer.append(name)

    def snapshot(self):
        return json.dumps([self.cents, self.names + self.buffer]).encode()

    def restore(self, data):
        self.cents, self.names = json.loads(data)
        self.buffer = []


class WithFlush(WithBuffer):
    def snapshot(self):
        self.names += self.buffer
        self.buffer = []
        return super().snapshot()


class WithSetting(Bank):
    def __init__(self, limit=1):
        super().__init__()
        self.limit = limit

    def restore(self, data):
        self.cents = dict(list(json.loads(data).items())[: self.limit])


class WithLazyHeap(Bank):
    """An outdated item stays in the heap, and a restore omits it."""

    def __init__(self):
        super().__init__()
        self.heap = [(100, "ann")]

    def add(self, name):
        super().add(name)
        heapq.heappush(self.heap, (self.cents[name], name))

    def restore(self, data):
        super().restore(data)
        self.heap = sorted((cents, name) for name, cents in self.cents.items())


CORRECT = [
    WithLazyHeap,
    Bank,
    WithResources,
    WithLockedBatch,
    WithCache,
    WithCacheOfQueries,
    WithPickledSet,
    WithTimeInSnapshot,
    lambda: WithTimeAndArgument(logging.root),
    WithOtherForms,
    WithBuffer,
    WithFlush,
    lambda: WithSetting(limit=1000),
]


def use(bank, count, checks=None):
    """Apply entries and answer queries. Return the cents that the entries have added."""
    checks = checks or CallChecks(bank)
    query = checks.checked_query()
    for number in range(count):
        name = b"%d" % (number % 7)
        with bank.batch():
            checks.apply(name)
            with suppress(RejectEntry):
                checks.apply(b"reject")
        query(name)
        query(b"ann")
    return sum(bank.cents.values()) - 100


@pytest.mark.parametrize("machine", CORRECT)
def test_a_correct_machine_passes(machine):
    assert use(machine(), 30) == 30


@pytest.mark.parametrize("machine", CORRECT)
def test_a_correct_machine_passes_the_samples_of_a_long_run(machine):
    bank = machine()
    assert use(bank, 50_000, CallChecks(bank, time.monotonic, checks_all=False)) == 50_000


@pytest.mark.parametrize("error", [KeyError, SystemExit, asyncio.CancelledError])
def test_a_snapshot_that_raises_fails_no_entry(error):
    class Broken(WithCacheOfQueries):
        def snapshot(self):
            raise error

    assert use(Broken(), 5) == 5


def test_a_snapshot_that_tidies_up_does_not_reach_the_state():
    bank = WithFlush()
    use(bank, 3)
    assert bank.names + bank.buffer == ["0", "1", "2"]


def test_a_large_state_gets_no_snapshot():
    class Large(WithCacheOfQueries):
        def snapshot(self):
            calls.append("snapshot")
            return super().snapshot()

    calls = []
    bank = Large()
    bank.cents |= {f"user {number}": 0 for number in range(1000)}
    assert use(bank, 5) == 5
    assert calls == []


# -- restores -----------------------------------------------------------------------------------


class NumericKeys(WaitingBank):
    """The store of raftify for Rust, with its own `encode` and `decode`."""

    def add(self, name):
        super().add(len(name))

    def encode(self):
        return json.dumps(self.cents).encode()

    @classmethod
    def decode(cls, data):
        bank = cls()
        bank.cents = json.loads(data)
        return bank


class Stubs(NumericKeys):
    add = Bank.add

    async def snapshot(self):
        return b""

    async def restore(self, data):
        pass


class Merges(Bank):
    def restore(self, data):
        self.cents.update(json.loads(data))


class OmitsCounter(Bank):
    count = 0

    def add(self, name):
        super().add(name)
        self.count += 1


class Sequence:
    def __init__(self):
        self.last = 0


class OmitsObject(WithResources):
    def __init__(self):
        super().__init__()
        self.sequence = Sequence()

    def add(self, name):
        self.sequence.last += 1


class RestoresSetAsList(Bank):
    def __init__(self):
        super().__init__()
        self.names = []

    def add(self, name):
        self.names = {*self.names, name}

    def snapshot(self):
        return json.dumps([self.cents, sorted(self.names)]).encode()

    def restore(self, data):
        self.cents, self.names = json.loads(data)


@pytest.mark.parametrize(
    ("machine", "name"),
    [
        (NumericKeys, "cents"),
        (Stubs, "cents"),
        (Merges, "cents"),
        (OmitsCounter, "count"),
        (OmitsObject, "sequence"),
        (RestoresSetAsList, "names"),
    ],
)
@simulated(0)
async def test_a_change_that_a_restore_gets_wrong_fails_each_time(cluster, machine, name):
    leader = await begin(cluster, machine)
    for _ in range(2):
        with pytest.raises(ApplyFailed, match=f"`self.{name}`"):
            await leader.raft.propose(b"bob")
    assert await cents_of(cluster) == [{"ann": 100}] * 3


@pytest.mark.parametrize("has_decode", [False, True])
def test_no_check_touches_a_file(tmp_path, has_decode):
    class WritesFile(Bank):
        def restore(self, data):
            super().restore(data)
            with suppress(Exception):
                (tmp_path / "state").write_bytes(data)

        if has_decode:
            decode = NumericKeys.__dict__["decode"]

    assert use(WritesFile(), 5) == 5
    assert list(tmp_path.iterdir()) == []


def test_no_check_starts_a_thread():
    started = []

    class Threaded(Bank):
        def __init__(self):
            super().__init__()
            self.thread = threading.Thread(target=started.append, args=[self])
            self.thread.start()
            self.thread.join()

    bank = Threaded()
    assert use(bank, 5) == 5
    assert started == [bank]


@pytest.mark.parametrize("is_attribute", [False, True])
@simulated(0)
async def test_a_state_in_a_global_object_survives_the_check(cluster, is_attribute):
    cents = {}

    class Global(Bank):
        def __init__(self):
            self.cents = cents if is_attribute else {}

        def add(self, name):
            cents[name] = self.cents[name] = self.cents.get(name, 0) + 1

        def snapshot(self):
            return json.dumps(cents).encode()

        def restore(self, data):
            cents.clear()
            if not is_attribute:
                time.sleep(0)  # this interrupts the restore of a second instance
            cents.update(json.loads(data))
            self.cents = cents if is_attribute else dict(cents)

    cluster.make_machine = Global
    await cluster.start(1, first_leader=1)
    leader = await cluster.leader()
    for _ in range(3):
        await leader.raft.propose(b"bob")
    assert cents == {"bob": 3}
    assert inside(leader).part(FailedEntries).count == 0


@pytest.mark.parametrize("is_interrupted", [False, True])
def test_a_global_index_that_restore_rebuilds_keeps_the_last_entry(is_interrupted):
    names = set()

    class Indexed(Bank):
        def add(self, name):
            super().add(name)
            names.add(name)

        def restore(self, data):
            super().restore(data)
            names.clear()
            names.update(self.cents)
            if is_interrupted:
                time.sleep(0)

    CallChecks(Indexed()).apply(b"bob")
    assert "bob" in names


@dataclass
class Guarded:
    cents: int

    def __post_init__(self):
        self.lock = threading.Lock()


@pytest.mark.parametrize("is_in_read", [False, True])
def test_a_new_value_that_cannot_be_copied_fails_no_call(is_in_read):
    class WithGuards(Bank):
        def __init__(self):
            super().__init__()
            self.guards = {}

        def add(self, name):
            self.guards.setdefault(name, Guarded(0))

        def query(self, data):
            return self.apply(data)

    checks = CallChecks(WithGuards())
    call = checks.checked_query() if is_in_read else checks.apply
    assert call(b"bob") == b""


def test_a_restore_that_catches_its_interruption_is_not_called_again():
    restored = []

    class CatchesAll(Bank):
        def restore(self, data):
            super().restore(data)
            with suppress(BaseException):
                time.sleep(0)
            restored.append(self.cents)

    assert use(CatchesAll(), 5) == 5
    assert restored == [{"ann": 100, "0": 1}]
