"""The usual mistakes of a state machine fail at their first call, and leave no difference."""

import asyncio
import itertools
import time
import uuid
from dataclasses import dataclass, field
from functools import cached_property
from unittest.mock import patch

import pytest

import raftify
from raftify import (
    AbstractLogEntry,
    ApplyFailed,
    ConfigError,
    DataclassStateMachine,
    MemStorage,
    QueryFailed,
    Raft,
    RaftifyError,
    RejectEntry,
    SqliteStateMachine,
)
from raftify.features.failed_entries import FailedEntries
from raftify.features.releases import Releases
from raftify.node.apply.runner import StateMachineRunner
from raftify.state_machine.checks import CallChecks
from raftify.state_machine.volatile import CheckFailed
from raftify.testing import StateMachineSuite
from tests.support.inspection import inside
from tests.support.simulation import follower, simulated, start_with


@dataclass
class Do(AbstractLogEntry[str]):
    """Calls the method with this name."""

    name: str


@dataclass
class Bank(DataclassStateMachine):
    entry_type = query_type = Do
    cents: dict[str, int] = field(default_factory=lambda: {"ann": 100, "bob": 0})
    seats: set[str] = field(default_factory=lambda: {"a", "b", "c"})
    revenue = 0

    def apply(self, entry):
        return str(getattr(self, entry.name)())

    def query(self, query):
        return str(getattr(self, query.name)())

    def transfer(self):
        self.cents["ann"] -= 1
        self.cents["bob"] += 1

    def total(self):
        return sum(self.cents.values())

    def debit_and_reject(self):
        self.cents["ann"] -= 30
        raise RejectEntry("no such account")

    def reject(self):
        raise RejectEntry("no such account")

    def require(self):
        raise RejectEntry("not allowed")

    def debit_and_require(self):
        self.cents["ann"] -= 30
        self.require()

    def create(self):
        self.cents["ann"] -= 30
        return uuid.uuid4()

    def take_seat(self):
        return self.seats.pop()

    def sell(self):
        self.revenue += 100

    def remember(self):
        self.last = 5

    def sell_and_measure(self):
        with raftify.not_replicated():
            time.time()
        self.sell()
        with raftify.not_replicated():
            self.measured = time.time()

    def take_all(self):
        return self.cents.pop("ann", 0)


@dataclass
class WaitingBank(Bank):
    async def apply(self, entry):
        return super().apply(entry)

    async def query(self, query):
        return super().query(query)


async def dumps(cluster):
    await cluster.converge()
    return {await node.raft.read(lambda bank: bank.dump()) for node in cluster.running()}


async def begin(cluster, machine):
    cluster.make_machine = machine
    await cluster.start(3, first_leader=1)
    return await cluster.leader()


async def make_undo_long(node):
    await asyncio.sleep(2)  # the leader learns which voters can lead
    inside(node).part(StateMachineRunner).durations.restore = 4


banks = pytest.mark.parametrize("machine", [Bank, WaitingBank])


@pytest.mark.slow
@banks
@pytest.mark.parametrize(
    ("name", "advice"),
    [
        ("debit_and_reject", r"`cents` before RejectEntry.* \(at test_checks.py:\d+\)"),
        ("create", r"self.uuid4.* \(at test_checks.py:\d+\)"),
        ("take_seat", r"`min`.* \(at test_checks.py:\d+\)"),
        ("sell", "`self.revenue`"),
        ("sell_and_measure", "`self.revenue`"),
        ("remember", "`self.last`"),
    ],
)
@simulated(0)
async def test_a_mistake_fails_each_time_and_has_no_effect(cluster, machine, name, advice):
    leader = await begin(cluster, machine)
    await leader.raft.propose(Do("transfer"))
    before = await dumps(cluster)
    for _ in range(2):
        with pytest.raises(RaftifyError, match=advice) as failure:
            await (await follower(cluster)).raft.propose(Do(name))
        assert failure.type is ApplyFailed
    assert await dumps(cluster) == before
    assert {node.machine.revenue for node in cluster.running()} == {0}


@pytest.mark.slow
@simulated(machine=Bank)
async def test_a_rejection_without_a_change_needs_no_undo(cluster):
    leader = await cluster.leader()
    with pytest.raises(RejectEntry):
        await leader.raft.propose(Do("reject"))
    assert inside(leader).part(FailedEntries).count == 0


async def exhaust_the_checks(leader):
    """Let the leader check only samples, as a busy one does."""
    inside(leader).part(StateMachineRunner).checks._checks_all = False
    await leader.raft.propose_many([Do("total")] * 1200)


async def propose_among_others(leader, name):
    """Return the outcome of one call in the middle of a batch of transfers."""
    names = ["transfer"] * 5 + [name] + ["transfer"] * 5
    calls = [leader.raft.propose(Do(each)) for each in names]
    outcomes = await asyncio.gather(*calls, return_exceptions=True)
    assert outcomes[:5] + outcomes[6:] == ["None"] * 10
    return outcomes[5]


@pytest.mark.slow
@banks
@simulated(0)
async def test_a_busy_leader_checks_a_rejection_from_a_new_line(cluster, machine):
    leader = await begin(cluster, machine)
    await exhaust_the_checks(leader)
    assert type(await propose_among_others(leader, "require")) is RejectEntry
    for name in ("debit_and_require", "debit_and_reject"):
        assert type(await propose_among_others(leader, name)) is ApplyFailed
    assert await dumps(cluster) == {Bank({"ann": 70, "bob": 30}).dump()}


@pytest.mark.slow
@pytest.mark.parametrize(("undo_seconds", "restores"), [(0, 1), (4, 0)])
@simulated(machine=Bank)
async def test_a_correct_rejection_costs_at_most_one_quick_undo(cluster, undo_seconds, restores):
    leader = await cluster.leader()
    await exhaust_the_checks(leader)
    inside(leader).part(StateMachineRunner).durations.restore = undo_seconds
    with patch.object(Bank, "read_snapshot", autospec=True, side_effect=Bank.read_snapshot) as read:
        for _ in range(3):
            assert type(await propose_among_others(leader, "reject")) is RejectEntry
        assert read.call_count == restores
    assert inside(leader).part(FailedEntries).count == 0
    assert await dumps(cluster) == {Bank({"ann": 70, "bob": 30}).dump()}


def without_checks():
    """Stands for an earlier release, and for the entries that a sample omits."""
    return patch.object(CallChecks, "apply", lambda self, entry: self._machine.apply(entry))


@pytest.mark.slow
@simulated(machine=Bank)
async def test_a_replay_is_not_checked_and_counts_no_entry_twice(cluster):
    leader = await cluster.leader()
    with without_checks():
        with pytest.raises(RejectEntry):
            await leader.raft.propose(Do("debit_and_reject"))
        for _ in range(5):
            await leader.raft.propose(Do("sell"))
        await cluster.converge()
    with pytest.raises(ApplyFailed):
        await leader.raft.propose(Do("missing"))
    assert await leader.raft.read(lambda bank: (bank.total(), bank.revenue)) == (70, 500)
    for node in cluster.running():
        node.crash()
    for node in cluster.nodes.values():
        node.start()
    await cluster.converge()
    for node in cluster.running():
        assert await node.raft.read(lambda bank: (bank.total(), bank.revenue)) == (70, 500)
        assert inside(node).part(FailedEntries).count == 0


@simulated(machine=Bank)
async def test_an_entry_of_a_lost_leader_is_not_checked_because_it_may_count(cluster):
    leader = await cluster.leader()

    def isolate_and_reject(bank):
        if bank is leader.machine and leader.leads:
            cluster.network.isolate(leader.name)
        bank.debit_and_reject()

    with patch.object(Bank, "reject", isolate_and_reject):
        with pytest.raises(RaftifyError) as failure:
            await (await follower(cluster)).raft.propose(Do("reject"))
        assert failure.type is RejectEntry
        cluster.heal()
        assert await leader.raft.read(Bank.total) == 70
    assert len(await dumps(cluster)) == 1


@pytest.mark.slow
@pytest.mark.parametrize("latency", [0.0, 0.03])
@simulated(machine=Bank)
async def test_the_calls_behind_a_mistake_are_checked_after_a_hand_over(cluster, latency):
    """With a slow disk, the former leader reports after the other follower has responded."""
    leader = await cluster.leader()
    await make_undo_long(leader)
    leader.disk_latency = latency
    client = cluster.client(timeout=60)
    calls = [client.propose(Do("create")) for _ in range(4)]
    results = await asyncio.gather(*calls, return_exceptions=True)
    assert {type(result) for result in results} == {ApplyFailed}
    assert await cluster.leader() is not leader


@dataclass
class TimedMigration(Bank):
    machine_version = 2

    def migrate(self):
        self.cents["created"] = int(time.time())


@pytest.mark.slow
@simulated(machine=Bank)
async def test_a_migration_that_reads_the_clock_does_not_switch(cluster):
    before = await dumps(cluster)
    for node in cluster.running():
        await node.stop()
        start_with(node, TimedMigration)
        await cluster.converge()
    await cluster.until(
        lambda: any(inside(n).part(Releases).failed_switch for n in cluster.running())
    )
    assert any(
        "`migrate` reads the clock" in inside(n).part(Releases).failed_switch
        for n in cluster.running()
    )
    assert await dumps(cluster) == before
    assert {node.machine.cluster_version for node in cluster.running()} == {1}


# -- reads --------------------------------------------------------------------------------------

READS = {
    "query": (lambda raft: raft.query(Do("take_all")), QueryFailed),
    "read": (lambda raft: raft.read(lambda bank: bank.take_all()), ConfigError),
    "wait for a query": (lambda raft: raft.wait_for(Do("take_all")), QueryFailed),
    "wait for a function": (lambda raft: raft.wait_for(Bank.take_all), ConfigError),
}


@pytest.mark.slow
@banks
@pytest.mark.parametrize("on_leader", [True, False])
@pytest.mark.parametrize("name", READS)
@simulated(0)
async def test_a_read_that_changes_the_state_fails_and_is_undone(cluster, machine, name, on_leader):
    leader = await begin(cluster, machine)
    node = leader if on_leader else await follower(cluster)
    read, error = READS[name]
    writes = [asyncio.create_task(leader.raft.propose(Do("transfer"))) for _ in range(20)]
    failing = asyncio.create_task(read(node.raft))
    totals = await asyncio.gather(*(node.raft.query(Do("total")) for _ in range(5)))
    with pytest.raises(error, match="has changed `cents`"):
        await failing
    assert await asyncio.gather(*writes, return_exceptions=True) == ["None"] * 20
    assert set(totals) == {"100"}
    assert await dumps(cluster) == {Bank({"ann": 80, "bob": 20}).dump()}


@pytest.mark.slow
@simulated(machine=Bank)
async def test_a_condition_that_changes_the_state_later_fails(cluster):
    node = await follower(cluster)
    waiting = asyncio.create_task(node.raft.wait_for(lambda b: b.cents["bob"] and b.take_all()))
    await asyncio.sleep(1)
    await node.raft.propose(Do("transfer"))
    with pytest.raises(ConfigError):
        await waiting
    assert await dumps(cluster) == {Bank({"ann": 99, "bob": 1}).dump()}


@pytest.mark.slow
@simulated(machine=Bank)
async def test_a_leader_hands_over_before_a_long_undo_of_a_query(cluster):
    leader = await cluster.leader()
    await make_undo_long(leader)
    with pytest.raises(QueryFailed):
        await leader.raft.query(Do("take_all"))
    await cluster.until(lambda: not leader.leads, timeout=1)
    assert await dumps(cluster) == {Bank().dump()}


@pytest.mark.slow
@simulated(machine=Bank)
async def test_a_repeated_mistake_of_a_query_costs_no_further_restore_for_some_time(cluster):
    node = await follower(cluster)
    await make_undo_long(node)
    with patch.object(Bank, "read_snapshot", autospec=True, side_effect=Bank.read_snapshot) as read:
        for _ in range(10):
            with pytest.raises(QueryFailed):
                await node.raft.query(Do("take_all"))
        assert read.call_count == 1
    assert await node.raft.query(Do("total")) == "100"


@pytest.mark.slow
@simulated(machine=Bank)
async def test_a_stop_saves_no_change_of_a_query(cluster):
    node = await follower(cluster)
    await node.raft.propose(Do("transfer"))
    with pytest.raises(QueryFailed):
        await node.raft.query(Do("take_all"))
    await node.stop()
    node.start()
    assert await dumps(cluster) == {Bank({"ann": 99, "bob": 1}).dump()}


@pytest.mark.slow
@banks
@simulated(0)
async def test_the_result_of_read_is_not_the_state(cluster, machine):
    leader = await begin(cluster, machine)
    cents = await leader.raft.read(lambda bank: {"all": bank.cents})
    await leader.raft.propose(Do("transfer"))
    assert cents == {"all": {"ann": 100, "bob": 0}}
    cents["all"].clear()
    assert await dumps(cluster) == {Bank({"ann": 99, "bob": 1}).dump()}


@pytest.mark.slow
def test_notes_take_a_small_share_of_the_time_until_they_find_a_mistake():
    now = notes = 0

    @dataclass
    class Slow(Bank):
        def note_state(self, request):
            nonlocal now, notes
            now += 0.001
            notes += 1
            return super().note_state(request)

    checks = CallChecks(Slow(), lambda: now, checks_all=False)
    busy = [type(f"Kind{number}", (Do,), {}) for number in range(4)]
    for kind in busy * 15_000:
        now += 0.001
        checks.apply(kind("total"))
    assert 0.005 < notes * 0.001 / now < 0.015
    for _ in range(200):
        with pytest.raises(CheckFailed):
            checks.apply(Do("debit_and_reject"))


# -- attributes outside the state ---------------------------------------------------------------


@dataclass
class Users(DataclassStateMachine):
    entry_type = Do
    local_attributes = ("known",)
    names: list[str] = field(default_factory=list)

    def __post_init__(self):
        self.known = set(self.names)

    def apply(self, entry):
        if entry.name in self.known:
            raise RejectEntry("taken")
        self.names.append(entry.name)
        self.known.add(entry.name)
        return str(1 / len(entry.name))


@dataclass
class RebuiltUsers(Users):
    def after_restore(self):
        self.known = set(self.names)


class Sequence:
    """A class of the program that is no dataclass."""

    def __init__(self, inner=None):
        self.last = 0
        self.inner = inner
        self.lock = None

    @cached_property
    def prefix(self):
        return "INV"


class Invoices(SqliteStateMachine):
    entry_type = Do
    schema = "CREATE TABLE names (name TEXT)"
    number = calls = 0
    engine = None

    def __init__(self, path=None):
        super().__init__(path)
        self.numbers = itertools.count()
        self.counts = {"invoice": 0}
        self.sequence = Sequence()
        self.nested = {"invoice": Sequence(Sequence())}

    def apply(self, entry):
        self.db.execute("INSERT INTO names VALUES (?)", (entry.name,))
        match entry.name:
            case "number":
                self.number += 1
            case "numbers":
                next(self.numbers)
            case "counts":
                self.counts["invoice"] += 1
            case "sequence":
                self.sequence.last += 1
            case "nested":
                self.nested["invoice"].inner.last += 1
            case "id":
                uuid.uuid4()
            case "engine":
                self.engine = self.engine or asyncio.Lock()
                self.sequence.lock = self.sequence.prefix and asyncio.Lock()
            case "calls":
                with raftify.not_replicated():
                    self.calls += 1
        return ""

    def names(self):
        return [name for (name,) in self.db.execute("SELECT name FROM names")]


class RebuiltInvoices(Invoices):
    def after_restore(self):
        self.known = set(self.names())

    def apply(self, entry):
        if entry.name in self.known:
            raise RejectEntry("taken")
        super().apply(entry)
        result = str(1 / len(entry.name))
        self.known.add(entry.name)
        return result


@pytest.mark.slow
@simulated(machine=Users)
async def test_an_index_that_only_the_constructor_builds_is_refused(cluster):
    """If "ann" stayed in the index, the second call would be rejected on one member."""
    for _ in range(2):
        with pytest.raises(ApplyFailed, match=r"`self\.known`.*after_restore"):
            await cluster.client().propose(Do("ann"))


@pytest.mark.slow
@pytest.mark.parametrize("machine", [RebuiltUsers, RebuiltInvoices])
@pytest.mark.parametrize("end", ["stop", "crash", "undo", "join"])
@simulated(0)
async def test_after_restore_keeps_an_index(cluster, machine, end):
    leader = await begin(cluster, machine)
    client = cluster.client()
    await client.propose(Do("ann"))
    await cluster.converge()
    if end == "undo":
        with pytest.raises(ApplyFailed):
            await client.propose(Do(""))
    elif end == "join":
        await cluster.join()
    else:
        await leader.stop() if end == "stop" else leader.crash()
        leader.start()
    await cluster.converge()
    for node in cluster.running():
        assert await node.raft.read(lambda users: users.known) == {"ann"}


@pytest.mark.slow
@pytest.mark.parametrize("name", ["number", "numbers", "counts", "sequence", "nested", "id"])
@simulated(machine=Invoices)
async def test_sqlite_refuses_state_in_an_attribute_and_a_volatile_value(cluster, name):
    client = cluster.client()
    await client.propose(Do("engine"))
    await client.propose(Do("calls"))
    with pytest.raises(ApplyFailed, match="self.uuid4" if name == "id" else f"`self.{name}`"):
        await client.propose(Do(name))
    if name == "numbers":  # no note can set a counter back
        with pytest.raises(ApplyFailed):
            await client.propose(Do("harmless"))
        (await cluster.leader()).crash()
    await client.propose(Do("harmless"))
    for node in cluster.running():
        assert await node.raft.read(Invoices.names) == ["engine", "calls", "harmless"]
        assert (node.machine.number, node.machine.counts) == (0, {"invoice": 0})
        assert node.machine.sequence.last == node.machine.nested["invoice"].inner.last == 0


@pytest.mark.parametrize("base", [Bank, Invoices])
@pytest.mark.parametrize("method", ["snapshot", "restore"])
async def test_an_override_that_no_node_calls_is_refused_at_the_start(base, method):
    kind = type("Shop", (base,), {method: lambda *_: None})
    with pytest.raises(ConfigError, match=f"Shop.{method}"):
        Raft.bootstrap(1, "127.0.0.1:1", MemStorage.create(), kind())


def suite_of(machine, entries, queries=()):
    suite = StateMachineSuite()
    suite.make = machine
    suite.entries = lambda: [*map(Do, entries)]
    suite.queries = lambda: [*map(Do, queries)]
    return suite


@pytest.mark.slow
@pytest.mark.parametrize(
    "suite",
    [
        suite_of(Bank, ["transfer"] * 1100 + ["create"]),
        suite_of(WaitingBank, ["take_seat"]),
        suite_of(Bank, ["transfer"], ["take_all"]),
        suite_of(Users, ["ann"]),
        suite_of(Invoices, ["number"]),
    ],
)
def test_the_suite_checks_each_call(suite):
    with pytest.raises(CheckFailed):
        suite.test_entries_and_queries_pass_the_checks_of_a_node()


@pytest.mark.slow
@pytest.mark.parametrize("machine", [RebuiltUsers, RebuiltInvoices])
def test_the_suite_restores_like_a_node(machine):
    suite = suite_of(machine, ["ann", "bob", "ann"])
    suite.test_entries_and_queries_pass_the_checks_of_a_node()
    suite.test_later_entries_have_the_same_effect_after_restore()
    with pytest.raises(AssertionError):
        suite_of(Users, ["ann", "ann"]).test_later_entries_have_the_same_effect_after_restore()
