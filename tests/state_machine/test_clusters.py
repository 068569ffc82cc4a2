"""The two base classes in the conformance suite and in simulated clusters."""

from __future__ import annotations

import asyncio
import re
import sqlite3
from contextlib import AsyncExitStack, closing
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, ClassVar

import pytest

from raftify import (
    AbstractLogEntry,
    ApplyFailed,
    ConfigError,
    DataclassStateMachine,
    Raft,
    RejectEntry,
    SqliteStateMachine,
    create_client,
)
from raftify.errors import StateMachineError
from raftify.features.digests import DigestCheck
from raftify.storage.records.directory import set_aside_log
from raftify.testing import StateMachineSuite
from raftify.testing.simulation import SimulatedCluster, SimulatedNode
from raftify.wire.report import ProblemKind
from tests.support.cli_process import CliProcess
from tests.support.inspection import inside
from tests.support.ports import free_address
from tests.support.programs import program, read_until
from tests.support.simulation import follower, simulated, start_with

Cluster = SimulatedCluster[Any]


@dataclass
class Deposit(AbstractLogEntry[int]):
    name: str
    cents: int


@dataclass
class Freeze(AbstractLogEntry[None]):
    name: str


@dataclass
class Account:
    cents: int = 0
    history: list[Deposit] = field(default_factory=list)


@dataclass
class Bank(DataclassStateMachine):
    entry_type: ClassVar[Any] = Deposit  # type: ignore[misc]
    accounts: dict[str, Account] = field(default_factory=dict)
    names: set[str] = field(default_factory=set)

    def apply(self, entry: Any) -> Any:
        if entry.cents <= 0:
            raise RejectEntry("the amount must be positive")
        account = self.accounts.setdefault(entry.name, Account())
        account.cents += entry.cents
        account.history.append(entry)
        self.names.add(entry.name)
        if entry.name == "bug":
            raise KeyError(entry.name)
        return account.cents


@dataclass
class NextBank(Bank):
    """It adds an entry and a field, without a new version."""

    entry_type = Deposit | Freeze
    frozen: set[str] = field(default_factory=set)

    def apply(self, entry: Any) -> Any:
        return self.frozen.add(entry.name) if isinstance(entry, Freeze) else super().apply(entry)


class SqlBank(SqliteStateMachine):
    entry_type = Deposit
    schema = "CREATE TABLE deposits (name, cents INTEGER CHECK (cents BETWEEN 1 AND 1000))"
    restores = 0

    def apply(self, entry: Deposit) -> int:
        self.db.execute(
            "INSERT INTO deposits (name, cents) VALUES (?, ?)", (entry.name, entry.cents)
        )
        if entry.name == "bug":
            self.db.execute("SELECT json('malformed')")
        return self.total()

    def total(self) -> int:
        return int(self.db.execute("SELECT ifnull(sum(cents), 0) FROM deposits").fetchone()[0])

    def read_snapshot(self, file: Any) -> None:
        self.restores += 1
        super().read_snapshot(file)


class NextSqlBank(SqlBank):
    machine_version = 2

    def migrate(self) -> None:
        self.db.execute("ALTER TABLE deposits ADD COLUMN note DEFAULT ''")


class Suite(StateMachineSuite):
    __test__ = False
    kind: Any = Bank

    def make(self) -> Any:
        return self.kind()

    def entries(self) -> list[Deposit]:
        return [Deposit(name, cents) for name in "abcdef" for cents in (5, -1)]


@pytest.mark.slow
class TestBank(Suite):
    __test__ = True


@pytest.mark.slow
class TestSqlBank(TestBank):
    kind = NextSqlBank


class Forgetful(Bank):
    count = 0

    def apply(self, entry: Deposit) -> Any:
        self.count += 1
        return super().apply(entry)


def test_the_suite_finds_a_forgotten_field() -> None:
    suite = Suite()
    suite.kind = Forgetful
    with pytest.raises(ConfigError, match="`count`, which is no field"):
        suite.test_restore_reproduces_the_state()


class Unordered(Bank):
    def apply(self, entry: Deposit) -> Any:
        self.accounts = {name: self.accounts[name] for name in self.names}
        return super().apply(entry)


class UnorderedSuite(Suite):
    kind = Unordered


@pytest.mark.slow
@pytest.mark.real
def test_the_suite_finds_the_order_of_a_set() -> None:
    suite = UnorderedSuite()
    suite._entries  # noqa: B018 - both processes get the same ones
    assert suite._replay("1", 0.0) != suite._replay("2", 0.0)


@pytest.mark.slow
@pytest.mark.parametrize(("first", "second"), [(Bank, NextBank), (SqlBank, NextSqlBank)])
def test_a_recording_accepts_the_next_release(tmp_path: Path, first: Any, second: Any) -> None:
    suite = Suite()
    suite.recordings = tmp_path
    for suite.kind in (first, second):
        if not (tmp_path / f"version-{suite.kind.machine_version}.json").exists():
            with pytest.raises(pytest.fail.Exception, match="is new"):
                suite.test_recorded_versions_are_unchanged()
        suite.test_recorded_versions_are_unchanged()


# -- clusters -------------------------------------------------------------------------------

SMALL_LOG: dict[str, Any] = {
    "state_check_interval": 2,
    "snapshot_entries": 20,
    "snapshot_keep_entries": 2,
}


async def install(cluster: Cluster, kind: Any, nodes: list[SimulatedNode[Any]]) -> None:
    """Restart `nodes` with another release, and write 1 cent before each restart."""
    cluster.make_machine = kind
    async with cluster.client(timeout=60) as client:
        for node in nodes:
            await client.propose(Deposit(node.name, 1))
            await asyncio.sleep(3)
            if cluster.random.random() < 0.5:
                node.crash()
            else:
                await node.stop()
            node.start()


async def assert_equal_states(cluster: Cluster) -> None:
    await asyncio.sleep(5)
    await cluster.converge()
    assert len({node.machine.dump() for node in cluster.nodes.values()}) == 1
    assert not any(
        inside(node).part(DigestCheck).difference_count for node in cluster.nodes.values()
    )


@pytest.mark.slow
@pytest.mark.parametrize("has_snapshot", [False, True])
@simulated(machine=Bank, **SMALL_LOG)
async def test_a_new_field_can_be_rolled_back_until_it_has_data(
    cluster: Cluster, has_snapshot: bool
) -> None:
    nodes = cluster.running()
    for kind in (NextBank, Bank, NextBank):
        await install(cluster, kind, nodes)
    await cluster.join()
    await assert_equal_states(cluster)
    assert sum(account.cents for account in nodes[0].machine.accounts.values()) == 9

    await nodes[0].raft.propose(Freeze("ann"))
    await cluster.converge()
    for node in nodes * has_snapshot:
        await node.raft.admin.make_snapshot()
    cluster.make_machine = Bank
    for node in nodes:
        await node.stop()
        node.start()
    await asyncio.sleep(10)
    assert all("Bank.frozen" in inside(node).pause for node in nodes)

    cluster.make_machine = NextBank
    for node in nodes:
        await node.stop()
        node.start()
    await assert_equal_states(cluster)
    assert nodes[0].machine.frozen == {"ann"}


@dataclass
class CountingBank(Bank):
    """It adds a field that each deposit changes, without a new version or a new entry."""

    count: int = 0

    def apply(self, entry: Any) -> Any:
        self.count += 1
        return super().apply(entry)


@pytest.mark.slow
@simulated(machine=CountingBank, state_check_interval=5)
async def test_a_bad_call_is_rejected_while_a_majority_refuses_its_snapshots(
    cluster: Cluster,
) -> None:
    *returned, _ = nodes = cluster.running()
    client = cluster.client(timeout=20)
    assert await client.propose(Deposit("ann", 1)) == 1
    await cluster.converge()
    for node in returned:
        await node.stop()
        start_with(node, Bank)
    await asyncio.sleep(10)
    assert await client.propose(Deposit("ann", 2)) == 3
    with pytest.raises(ApplyFailed):
        await client.propose(Deposit("bug", 5))
    assert await client.propose(Deposit("ann", 4)) == 7
    assert all("Bank.count" in inside(node).pause for node in returned)

    for node in returned:
        await node.stop()
        start_with(node, CountingBank)
    await assert_equal_states(cluster)
    assert [(node.machine.count, node.machine.names) for node in nodes] == [(3, {"ann"})] * 3


@dataclass
class FreeBank(Bank):
    fee: int = 0


@dataclass
class CostlyBank(FreeBank):
    machine_version = 2
    fee: int = 5


@pytest.mark.slow
@simulated(machine=FreeBank, state_check_interval=2)
async def test_a_changed_default_only_warns_until_the_next_restart(cluster: Cluster) -> None:
    nodes = cluster.running()
    client = cluster.client(timeout=20)
    assert await client.propose(Deposit("ann", 1)) == 1
    await cluster.converge()
    for total, node in enumerate(nodes * 2, 2):
        await node.stop()
        start_with(node, CostlyBank)
        assert await client.propose(Deposit("ann", 1)) == total
        await asyncio.sleep(5)
        assert all(each.is_warning for other in nodes for each in inside(other).problems)
        kinds = {each.kind for each in inside(node).problems}
        assert (ProblemKind.DIGEST in kinds) == (node.start_count == 2)
    await assert_equal_states(cluster)
    assert [(node.machine.cluster_version, node.machine.fee) for node in nodes] == [(2, 0)] * 3


@pytest.mark.slow
@pytest.mark.parametrize("kind", [CostlyBank, NextSqlBank])
@simulated(0, state_check_interval=2)
async def test_a_new_cluster_and_a_new_member_undo_a_bad_call_at_version_two(
    cluster: Cluster, kind: Any
) -> None:
    cluster.make_machine = kind
    nodes = await cluster.start(3, first_leader=1)
    assert [node.machine.cluster_version for node in nodes] == [2] * 3
    client = cluster.client(timeout=20)
    assert await client.propose(Deposit("ann", 1)) == 1
    new = await cluster.join()
    with pytest.raises(ApplyFailed):
        await client.propose(Deposit("bug", 5))
    assert await client.propose(Deposit("ann", 2)) == 3
    await assert_equal_states(cluster)
    assert [node.machine.cluster_version for node in cluster.running()] == [2] * 4
    if kind is NextSqlBank:
        rows = new.machine.db.execute("SELECT name, cents, note FROM deposits").fetchall()
        assert rows == [("ann", 1, ""), ("ann", 2, "")]
    else:
        assert new.machine.names == {"ann"}


@simulated(machine=SqlBank)
async def test_no_failure_and_no_crash_needs_a_restore(cluster: Cluster) -> None:
    leader = await cluster.leader()
    other: SimulatedNode[Any] = await follower(cluster)
    before = [node.machine.restores for node in (leader, other)]
    entries = [Deposit("a", 1), Deposit("a", -1), Deposit("bug", 5), Deposit("a", 2)]
    results = await asyncio.gather(*map(leader.raft.propose, entries), return_exceptions=True)
    assert [*map(type, results)] == [int, RejectEntry, ApplyFailed, int]
    assert results[-1] == 3
    await cluster.converge()
    assert [node.machine.restores for node in (leader, other)] == before
    await other.raft.admin.make_snapshot()
    other.crash()
    other.start()
    await assert_equal_states(cluster)
    assert other.machine.restores == 0


@pytest.mark.slow
@simulated(machine=SqlBank, **SMALL_LOG)
async def test_a_rollback_and_a_rollout_around_a_new_column(cluster: Cluster) -> None:
    nodes = cluster.running()
    await install(cluster, NextSqlBank, nodes[:2])
    await install(cluster, SqlBank, nodes[:2])
    await install(cluster, NextSqlBank, nodes)
    new = await cluster.join()
    await assert_equal_states(cluster)
    assert new.machine.db.execute("SELECT sum(cents), min(note) FROM deposits").fetchall() == [
        (7, "")
    ]


@pytest.mark.slow
@pytest.mark.parametrize("callbacks", range(1, 60, 4))
@simulated(0)
async def test_a_crash_during_the_first_snapshot_of_an_existing_database(
    cluster: Cluster, callbacks: int
) -> None:
    class Adopting(SqlBank):
        schema = SqlBank.schema.replace("TABLE", "TABLE IF NOT EXISTS")

        def applied_index(self) -> int:
            if not (self.path and self.path.exists()):
                with closing(sqlite3.connect(str(self.path))) as db:
                    db.executescript(f"{self.schema}; INSERT INTO deposits VALUES ('old', 10)")
            return super().applied_index()

    cluster.make_machine = Adopting
    starting = asyncio.create_task(cluster.start(1))
    await asyncio.sleep(0)
    (node,) = cluster.nodes.values()
    node.crash_after(callbacks)
    await node.ended()
    node.start()
    await starting
    assert await node.raft.propose(Deposit("a", 1)) == 11
    node.crash()
    assert node.machine.path is not None
    node.machine.close()
    node.machine.path.unlink()  # the snapshot and the log must have everything
    cluster.make_machine = type("Empty", (SqlBank,), {"schema": Adopting.schema})
    node.start()
    assert await node.raft.propose(Deposit("a", 1)) == 12


@pytest.mark.slow
@pytest.mark.real
async def test_status_shows_different_versions_of_sqlite(tmp_path: Path) -> None:
    addresses = [free_address() for _ in range(2)]
    machines = [SqlBank(), SqlBank()]
    machines[1].library_version = "SQLite 3.1.0"
    async with AsyncExitStack() as stack, CliProcess() as cli:
        for address, machine in zip(addresses, machines, strict=True):
            raft = Raft.open(
                machine, address=address, cluster=addresses, data_dir=tmp_path / address
            )
            await stack.enter_async_context(raft)
        code, output, _ = await cli.run("status", addresses[0], "--wait=30")
    assert code == 0
    assert re.search(rf"warning: .*'SQLite {sqlite3.sqlite_version}'", output)
    assert "'SQLite 3.1.0'" in output


@pytest.mark.slow
@pytest.mark.real
async def test_serve_keeps_the_database_in_the_data_directory(tmp_path: Path) -> None:
    address = free_address()
    options = f"--address={address}", f"--cluster={address}", f"--data-dir={tmp_path}"
    async with program("-m", "raftify.cli.main", "serve", f"{__name__}:SqlBank", *options) as node:
        await read_until(node, " serves ")
        async with create_client(address) as client:
            await client.propose(Deposit("ann", 5))
    with closing(sqlite3.connect(tmp_path / "state.sqlite")) as db:
        assert db.execute("SELECT * FROM deposits").fetchall() == [("ann", 5)]


@pytest.mark.slow
@pytest.mark.real
async def test_the_database_moves_with_its_log_and_refuses_another(tmp_path: Path) -> None:
    async def deposit(database: Path, data_dir: Path, count: int) -> int:
        with closing(SqlBank(database)) as bank:
            async with Raft.open(bank, address=me, cluster=me, data_dir=data_dir) as raft:
                return (await raft.propose_many([Deposit("ann", 1)] * count))[-1]

    me, short, long = free_address(), tmp_path / "short", tmp_path / "long"
    await deposit(short / "state.sqlite", short, 1)
    await deposit(long / "state.sqlite", long, 50)
    with pytest.raises(StateMachineError, match="another log"):
        await deposit(short / "state.sqlite", long, 1)
    set_aside_log(long)
    assert [path.parent.name for path in long.rglob("state.sqlite")] == ["old-1"]
