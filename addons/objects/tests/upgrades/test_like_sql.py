"""Usual data migrations give the tables that SQL gives, or are refused."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from dataclasses import astuple, dataclass, replace
from operator import contains, delitem
from typing import Any

import pytest

from addons.objects.tests.support.states import Site
from addons.objects.tests.upgrades.shops import release
from raftify.errors import ConfigError
from raftify_objects import Migration, Table, each
from raftify_objects.errors import UpgradeRefused


@dataclass
class Order:
    user: int
    total: int


@dataclass
class BareOrder:
    user: int


Orders = Table[int, Order]
Numbers = Table[int, int]
ROWS = {"orders": [(n, n % 3, 10 * n) for n in range(7)], "old": [(20, 1, 5), (21, 2, 0)]}


def filled_site() -> Site:
    def fill(shop: Any) -> None:
        for name, rows in ROWS.items():
            getattr(shop, name).update({key: Order(user, total) for key, user, total in rows})

    site = Site(release(orders=Orders, old=Orders))
    site.edit(fill)
    return site


def check(migration: type[Migration], sql: str, **changed: Any) -> None:
    """Compare all tables after both upgrades. `changed` has the new hints; None removes a table."""
    hints = {"orders": Orders, "old": Orders} | changed
    hints = {name: hint for name, hint in hints.items() if hint is not None}
    site = filled_site()
    site.install(release(migration, version=2, **hints))
    tables = site.read(lambda shop: {name: dict(getattr(shop, name)) for name in hints})
    with closing(sqlite3.connect(":memory:")) as db:
        for name, rows in ROWS.items():
            db.execute(f"CREATE TABLE {name}(id PRIMARY KEY, user, total)")
            db.executemany(f"INSERT INTO {name} VALUES (?, ?, ?)", rows)
        db.executescript(sql)
        for name, table in tables.items():
            expected = db.execute(f"SELECT * FROM {name} ORDER BY 1").fetchall()
            assert [as_row(*item) for item in table.items()] == expected


def as_row(key: int, value: Any) -> tuple[int, ...]:
    return (key, value) if isinstance(value, int) else (key, *astuple(value))


def check_refused(migration: type[Migration], advice: str, **changed: Any) -> None:
    with pytest.raises(UpgradeRefused, match=advice):
        check(migration, "", **changed)


def test_a_backfill_keeps_its_source() -> None:
    class Invoices(Migration, version=2):
        invoices: Numbers

        @each("orders")
        def add(self, key: int, order: Order) -> None:
            self.invoices[key] = order.total

    check(Invoices, "CREATE TABLE invoices AS SELECT id, total FROM orders", invoices=Numbers)
    check_refused(Invoices, "`drops`", invoices=Numbers, orders=None)


def test_a_partial_copy_and_a_sum_read_the_same_source() -> None:
    class Reports(Migration, version=2):
        large: Orders
        sums: Numbers

        @each("orders")
        def copy(self, key: int, order: Order) -> None:
            if order.total > 30:
                self.large[key] = order

        @each("orders")
        def add(self, key: int, order: Order) -> None:
            self.sums[order.user] = self.sums.get(order.user, 0) + order.total

    sql = """CREATE TABLE large AS SELECT * FROM orders WHERE total > 30;
             CREATE TABLE sums AS SELECT user, sum(total) FROM orders GROUP BY user"""
    check(Reports, sql, large=Orders, sums=Numbers)

    class Move(Reports, version=2, drops=("orders",)):
        pass

    with pytest.raises(ConfigError, match="twice"):
        release(Move)


def test_a_merge_drops_its_source_after_the_method() -> None:
    class Merge(Migration, version=2, drops=("old",)):
        orders: Orders

        @each("old")
        def move(self, key: int, order: Order) -> None:
            order.total += 1
            self.orders[key] = order

    check(Merge, "INSERT INTO orders SELECT id, user, total + 1 FROM old", old=None)


def test_a_split_drops_its_column_after_the_method() -> None:
    class Split(Migration, version=2, drops=("orders.total",)):
        totals: Numbers

        @each("orders")
        def move(self, key: int, order: Order) -> None:
            self.totals[key] = order.total

    sql = """CREATE TABLE totals AS SELECT id, total FROM orders;
             ALTER TABLE orders DROP COLUMN total"""
    check(Split, sql, orders=Table[int, BareOrder], totals=Numbers)


@pytest.mark.parametrize("shrinks", [False, True])
def test_a_filter_needs_shrinks(shrinks: bool) -> None:
    class Filter(Migration, version=2):
        orders: Orders

        @each("orders", shrinks=shrinks)
        def keep(self, key: int, order: Order) -> None:
            if order.total:
                self.orders[key] = order

    if shrinks:
        check(Filter, "DELETE FROM orders WHERE total = 0")
    else:
        check_refused(Filter, "shrinks=True")


@pytest.mark.parametrize("delete", [delitem, lambda table, key: table.pop(key, None)])
def test_a_filter_that_only_deletes_is_refused(delete: Any) -> None:
    class Filter(Migration, version=2):
        orders: Orders

        @each("orders", shrinks=True)
        def remove(self, key: int, order: Order) -> None:
            if not order.total:
                delete(self.orders, key)

    check_refused(Filter, "begins empty")


def test_only_drops_lets_a_filter_remove_all_records() -> None:
    class Filter(Migration, version=2, drops=("orders",)):
        orders: Orders

        @each("orders", shrinks=True)
        def keep(self, key: int, order: Order) -> None:
            if order.total > 100:
                self.orders[key] = order

    check(Filter, "DELETE FROM orders WHERE total <= 100")


def test_a_moved_column_loses_no_value() -> None:
    class Split(Migration, version=2, drops=("orders.total",)):
        totals: Numbers

        @each("orders")
        def move(self, key: int, order: Order) -> None:
            self.totals[order.user] = order.total

    check_refused(Split, "it overwrites", orders=Table[int, BareOrder], totals=Numbers)


def test_a_lookup_in_a_table_that_is_converted_later_is_refused() -> None:
    class Join(Migration, version=2):
        orders: Orders
        known: Numbers

        @each("old")
        def look_up(self, key: int, order: Order) -> None:
            self.known[key] = int(order.user in self.orders)

        @each("orders")
        def convert(self, key: int, order: Order) -> None:
            self.orders[key] = order

    check_refused(Join, "before this one", known=Numbers)


@pytest.mark.parametrize(
    "find",
    [contains, Table.get, lambda table, key: key in iter(table), lambda table, _: len(table)],
)
def test_a_lookup_of_an_old_record_in_its_replacement_is_refused(find: Any) -> None:
    class SelfJoin(Migration, version=2):
        orders: Orders

        @each("orders")
        def convert(self, key: int, order: Order) -> None:
            self.orders[key] = replace(order, total=1 if find(self.orders, key + 1) else 0)

    check_refused(SelfJoin, "reads_converted")


def test_a_method_can_change_the_record_that_it_has_just_stored() -> None:
    class Update(Migration, version=2):
        orders: Orders

        @each("orders")
        def convert(self, key: int, order: Order) -> None:
            self.orders[key] = order
            self.orders[key].total += 1

    check(Update, "UPDATE orders SET total = total + 1")


def test_a_method_can_merge_records_under_a_key_of_the_old_table() -> None:
    class Sums(Migration, version=2):
        orders: Numbers

        @each("orders", shrinks=True, reads_converted=True)
        def add(self, key: int, order: Order) -> None:
            self.orders[order.user + 1] = self.orders.get(order.user + 1, 0) + order.total

    sql = """CREATE TABLE sums AS SELECT user + 1, sum(total) FROM orders GROUP BY user;
             DROP TABLE orders;
             ALTER TABLE sums RENAME TO orders"""
    check(Sums, sql, orders=Numbers)


@pytest.mark.parametrize("shrinks", [False, True])
def test_a_backfill_that_declares_its_source_is_refused(shrinks: bool) -> None:
    class Invoices(Migration, version=2):
        orders: Orders
        invoices: Numbers

        @each("orders", shrinks=shrinks)
        def add(self, key: int, order: Order) -> None:
            self.invoices[key] = order.total

    check_refused(Invoices, "remove the declaration", invoices=Numbers)


def test_an_update_of_a_source_that_stays_is_refused() -> None:
    class InPlace(Migration, version=2):
        @each("orders")
        def update(self, key: int, order: Order) -> None:
            if key == 5:
                order.total *= 100

    class Returned(Migration, version=2):
        @each("orders")
        def update(self, key: int, order: Order) -> Any:
            return replace(order, total=100 * order.total)

    check_refused(InPlace, "only reads `orders`")
    check_refused(Returned, "only reads `orders`")


def test_an_update_of_a_plain_field_in_place_is_refused() -> None:
    class Items(Migration, version=2):
        @each("carts")
        def update(self, user: str, cart: list[int]) -> None:
            cart.append(2)

    class Whole(Migration, version=2):
        @each("carts")
        def update(self, carts: dict[str, list[int]]) -> None:
            carts["ann"].append(2)

    class Declared(Whole, version=2):
        carts: dict[str, list[int]] = {}  # noqa: RUF012 - a field

    field = dict[str, list[int]], {"ann": [1]}
    for migration in (Items, Whole, Declared):
        with pytest.raises(UpgradeRefused, match="only read"):
            Site(release(carts=field)).install(release(migration, carts=field))
