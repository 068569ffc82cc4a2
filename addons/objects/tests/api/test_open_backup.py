"""`open_backup`, with the backups of simulated members."""

from __future__ import annotations

import gc
import gzip
import sys
import tempfile
import tracemalloc
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest

from addons.objects.tests.support.states import Bank, Members, replicated
from raftify import ConfigError, QueryFailed
from raftify.errors import StorageCorrupted, StorageError
from raftify.testing.simulation import SimulatedCluster, simulate
from raftify_objects import (
    Index,
    Migration,
    State,
    StoredAs,
    Table,
    UpgradeRefused,
    command,
    context,
    index,
    open_backup,
    query,
)
from tests.node.test_backups import download
from tests.support.machines import Tally

ORDERS = 2000
NOTE = "x" * 1000


@dataclass
class Order:
    customer: str
    cents: int
    notes: list[str] = field(default_factory=list)


class Shop(State):
    orders: Table[int, Order]
    by_customer: Index[str, int, Order] = index("orders", lambda order: order.customer)
    tags: list[str] = []  # noqa: RUF012 - a field
    calls: int = 0

    @command
    def add(self, customer: str, start: int, stop: int) -> datetime:
        self.orders.update({n: Order(customer, n, [NOTE]) for n in range(start, stop)})
        self.tags.append(customer)
        self.calls += 1
        return context().now

    @query
    def revenue(self, customer: str) -> int:
        return sum(order.cents for _, order in self.by_customer[customer].scan())

    @query
    def time(self) -> datetime:
        return context().now

    @query
    def cheat(self) -> None:
        del self.orders[7]


class DoubleCalls(Migration, version=2):
    calls: int = 0

    def finish(self) -> None:
        self.calls *= 2


@pytest.fixture(scope="module")
def backup(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Ann's orders are in the snapshot, and Bob's are in the log. No test may change the file."""
    path = tmp_path_factory.mktemp("backup") / "shop.backup"

    @replicated(Shop, size=1, invariants=False)
    async def make(members: Members) -> None:
        (node,) = await members.roles()
        await members.call(node, Shop.add, "ann", 0, ORDERS // 2)
        await members.call(node, Shop.add, "ann", ORDERS // 2, ORDERS - 2)
        await node.call(lambda raft: raft.admin.make_snapshot())
        now = await members.call(node, Shop.add, "bob", ORDERS - 2, ORDERS)
        path.with_suffix(".time").write_text(now.isoformat())
        path.write_bytes(await download(node))

    make()
    data = path.read_bytes()
    yield path
    assert path.read_bytes() == data


@pytest.fixture(autouse=True)
def temporary(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """The temporary directory, which each test must leave empty."""
    directory = tmp_path / "temporary"
    directory.mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(directory))
    yield directory
    assert [*directory.iterdir()] == []


async def test_fields_tables_indexes_and_queries_work_in_an_event_loop(backup: Path) -> None:
    with open_backup(Shop, str(backup)) as shop:
        assert type(shop) is Shop
        order = shop.orders[7]
        assert order == shop.orders[7]
        assert (len(shop.orders), shop.calls, shop.tags) == (ORDERS, 3, ["ann", "ann", "bob"])
        assert [key for key, _ in shop.by_customer["bob"].scan()] == [ORDERS - 2, ORDERS - 1]
        assert shop.revenue("bob") == 2 * ORDERS - 3
        assert shop.time().isoformat() == backup.with_suffix(".time").read_text()
        assert repr(shop).startswith("Shop(orders=Table({0: Order(")
        orders = shop.orders
    assert order == Order("ann", 7, [NOTE])
    for use in (lambda: shop.calls, lambda: shop.tags, lambda: shop.revenue("bob")):
        with pytest.raises(ConfigError, match="is closed"):
            use()
    with pytest.raises(ConfigError):
        orders[7]


@pytest.mark.parametrize(
    "change",
    [
        "shop.calls = 1",
        "shop.orders[7] = shop.orders[8]",
        "del shop.orders[7]",
        "shop.orders.clear()",
        "shop.add('eve', 0, 1)",
    ],
)
def test_a_change_raises_and_leaves_the_instance_usable(backup: Path, change: str) -> None:
    with open_backup(Shop, backup) as shop:
        with pytest.raises(ConfigError, match="a backup is read-only"):
            exec(change, {"shop": shop})
        assert [shop.orders[n] for n in range(9)] == [Order("ann", n, [NOTE]) for n in range(9)]
        assert (len(shop.tags), shop.calls) == (3, 3)


def test_other_errors_leave_the_instance_usable(backup: Path) -> None:
    with open_backup(Shop, backup) as shop:
        with pytest.raises(QueryFailed, match=r"changes Shop\.orders"):
            shop.cheat()
        with pytest.raises(TypeError):
            shop.orders["7"]  # type: ignore[index]  # invalid on purpose
        assert shop.orders[7].cents == 7


def test_a_change_in_place_reaches_no_other_lookup(backup: Path) -> None:
    with open_backup(Shop, backup) as shop:
        order = shop.orders[7]
        order.notes.clear()
        shop.tags.clear()
        assert shop.orders[7] == Order("ann", 7, [NOTE])
        assert dict(shop.by_customer["ann"].scan(limit=8))[7] == shop.orders[7]
        assert len(shop.tags) == 3


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc")
def test_without_a_block_the_copy_lasts_as_long_as_its_tables(
    backup: Path, temporary: Path
) -> None:
    def is_open() -> bool:
        gc.collect()
        return str(temporary) in Path("/proc/self/maps").read_text()

    with pytest.raises(AttributeError, match=r"\.state"):
        open_backup(Shop, backup).orders  # type: ignore[attr-defined]  # noqa: B018
    orders = open_backup(Shop, backup).state.orders
    assert [*temporary.iterdir()] == []  # so a killed process leaves no file
    assert is_open()
    assert orders[7].cents == 7
    del orders
    assert not is_open()


@pytest.mark.slow
def test_a_scan_keeps_few_records_in_memory(backup: Path) -> None:
    with open_backup(Shop, backup) as shop:
        tracemalloc.start()
        try:
            assert sum(len(order.notes) for order in shop.orders.values()) == ORDERS
            kept, _ = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
    assert kept < ORDERS * len(NOTE) // 10


def test_an_older_backup_is_upgraded_on_the_copy(backup: Path) -> None:
    @StoredAs("Shop")
    class NextShop(State, version=2, migrations=[DoubleCalls]):
        orders: Table[int, Order]
        by_cents: Index[int, int, Order] = index("orders", lambda order: order.cents)
        tags: list[str] = []  # noqa: RUF012 - a field
        calls: int = 0

    with open_backup(NextShop, backup) as shop:
        assert (shop.calls, shop.by_cents.between(5, 8).count()) == (6, 3)


def test_a_release_that_a_cluster_would_refuse_gets_advice(backup: Path) -> None:
    @StoredAs("Shop")
    class WithoutMigration(State, version=2):
        calls: int = 0

    with pytest.raises(UpgradeRefused, match="that has written it"):
        open_backup(WithoutMigration, backup)


def test_another_class_is_refused(backup: Path) -> None:
    with pytest.raises(ConfigError, match="no backup of Bank: the data belongs to the class Shop"):
        open_backup(Bank, backup)


@pytest.mark.parametrize("content", ["proposal", "session", "snapshot"])
def test_a_state_machine_is_refused(tmp_path: Path, content: str) -> None:
    async def make(cluster: SimulatedCluster[Any]) -> None:
        await cluster.start(1)
        node = await cluster.leader()
        if content == "session":
            await node.call(lambda raft: raft.session().propose(b"1"))
        else:
            await node.call(lambda raft: raft.propose(b"1"))
        if content == "snapshot":
            await node.call(lambda raft: raft.admin.make_snapshot())
        (tmp_path / "backup").write_bytes(await download(node))

    simulate(make, machine=Tally)
    with pytest.raises(ConfigError, match=r"backup has .*State class"):
        open_backup(Shop, tmp_path / "backup")


@pytest.mark.parametrize(
    ("damage", "kind"),
    [
        (lambda data: data[:-1], StorageCorrupted),
        (lambda data: data.replace(b"bob", b"bod"), StorageCorrupted),
        (lambda _: b"", StorageCorrupted),
        (gzip.compress, ConfigError),
    ],
)
def test_a_damaged_file_is_refused(
    backup: Path, tmp_path: Path, damage: Callable[[bytes], bytes], kind: type[Exception]
) -> None:
    (tmp_path / "file").write_bytes(damage(backup.read_bytes()))
    with pytest.raises(kind):
        open_backup(Shop, tmp_path / "file")


def test_invalid_arguments(backup: Path, tmp_path: Path) -> None:
    invalid: list[tuple[Any, Any]] = [(Shop(), backup), (backup, Shop), (Shop, 7), (Shop, "")]
    for state, path in invalid:
        with pytest.raises(TypeError if path == 7 else ConfigError):
            open_backup(state, path)
    for path in (tmp_path / "missing", tmp_path):
        with pytest.raises(StorageError):
            open_backup(Shop, path)
