"""Which releases a site accepts, and what `drops`, defaults and rollbacks do to its records."""

from __future__ import annotations

from dataclasses import field, make_dataclass
from datetime import timedelta
from enum import Enum
from typing import Any

import pytest

from addons.objects.tests.support.states import Site
from addons.objects.tests.upgrades.shops import contents, dropping, release
from raftify.errors import Upgrading
from raftify_objects import Migration, State, StoredAs, Table, command, context, each
from raftify_objects.errors import UpgradeRefused

AnyTable: Any = Table
List: Any = list


def record(*fields: Any, name: str = "Row") -> Any:
    return make_dataclass(name, fields)


def rows(hint: Any, *migrations: type[Migration]) -> Any:
    return release(*migrations, rows=AnyTable[int, hint])


def site_with(hint: Any, *values: object) -> Site:
    site = Site(rows(hint))
    site.edit(lambda shop: shop.rows.update(enumerate(values)))
    return site


def check_refused(site: Site, kind: type[State], problem: str) -> None:
    before = site.records()
    with pytest.raises(UpgradeRefused, match=problem):
        site.install(kind)
    site.install(site.kind)
    assert site.records() == before


def test_additions_need_no_pass() -> None:
    old = record(("a", int))
    site = site_with(old, old(1))
    new = record(("a", float), ("b", str, "x"))
    (step,) = site.install(release(rows=AnyTable[int, new], more=Table[int, int], count=(int, 3)))
    assert step.is_switch
    assert site.read(contents) == {"rows": (1, {0: new(1, "x")}), "more": (0, {}), "count": 3}


@pytest.mark.parametrize(
    ("new", "problem"),
    [
        (release(lines=Table[int, int]), "`rows` is stored, but missing; a rename needs"),
        (release(dropping()), "`rows` is stored, but missing"),
        (release(version=2, rows=Table[int, int]), "no migration to version 2"),
        (release(rows=Table[int, str]), "does not accept its stored type int"),
        (type("Cache", (State,), {}), "belongs to the class Shop"),
    ],
)
def test_a_release_that_would_lose_data_is_refused(new: Any, problem: str) -> None:
    check_refused(site_with(int, 1), new, problem)


def test_an_empty_migration_bars_older_code() -> None:
    site = site_with(int, 1)
    site.install(rows(int, dropping()))
    assert site.read(lambda shop: shop.rows[0]) == 1
    check_refused(site, rows(int), "the data has version 2")


def test_the_types_of_a_migration_must_read_all_that_is_stored() -> None:
    class Narrow(Migration, version=2):
        @each("rows", shrinks=True)
        def convert(self, key: int, value: int) -> None: ...

    check_refused(site_with(int | None, 1), release(Narrow), "in Narrow.convert, `rows` does not")
    check_refused(site_with(str, "a"), release(Narrow), "need the types of the old records")


def test_a_migration_with_another_type_and_no_method_is_advised_to_convert() -> None:
    class Texts(Migration, version=2):
        rows: Table[int, str]

    check_refused(site_with(int, 1), rows(str, Texts), "convert it in a method with @each")


def test_a_source_that_a_site_has_never_had_is_skipped() -> None:
    class Late(Migration, version=2, drops=("unknown", "rows.unknown")):
        @each("other", optional=True)
        def convert(self, value: int) -> None:
            raise AssertionError

    site = site_with(int, 1)
    site.install(rows(int, Late))
    assert site.read(lambda shop: shop.rows[0]) == 1


def test_a_dropped_name_returns_without_its_values() -> None:
    site = site_with(int, 1)
    site.install(rows(str, dropping("rows")))
    assert site.read(contents) == {"rows": (0, {})}
    site.edit(lambda shop: shop.rows.update({5: "new"}))
    site.install(rows(str, dropping("rows"), dropping(version=3)))  # it drops only once
    assert site.read(contents) == {"rows": (1, {5: "new"})}


def test_a_dropped_path_returns_without_its_values_also_in_a_default() -> None:
    def row(*fields: Any) -> Any:
        home = record(("y", int, 0), *fields, name="Home")
        return record(("home", home, field(default_factory=home))), home

    empty = record()
    site = site_with(empty, empty())
    old, old_home = row(("x", int, 1))
    site.install(rows(old))
    site.edit(lambda shop: shop.rows.update({1: old(old_home(5, 6))}))
    new, home = row(("x", str, "none"))
    site.install(rows(new, dropping("rows.home.x")))
    assert site.read(lambda shop: dict(shop.rows)) == {0: new(home()), 1: new(home(5))}


def test_a_path_that_could_mean_two_fields_is_refused() -> None:
    def row(*fields: Any) -> Any:
        address = record(*fields, name="Address")
        return record(("home", address), ("work", address))

    site = site_with(row(("x", int)))
    check_refused(site, rows(row(), dropping("rows.home.x")), "would also delete `rows.work.x`")
    site.install(rows(row(), dropping("rows.home.x", "rows.work.x")))
    union = record(("x", int), name="A") | record(("x", int), name="B")
    check_refused(site_with(union), release(dropping("rows.x")), "a field of several classes")


def test_no_change_of_a_default_changes_a_record() -> None:
    first = record(("a", int))
    site = site_with(first, first(0))
    limits = {}
    for key, default in enumerate([1, 2, None, 3, None, 4], 1):
        kind = first if default is None else record(("a", int), ("limit", int, default))
        site.install(rows(kind))
        site.edit(lambda shop, key=key, kind=kind: shop.rows.update({key: kind(0)}))  # type: ignore[misc]
        if default is not None:
            limits = site.read(lambda shop: {k: row.limit for k, row in shop.rows.items()})
    assert limits == {0: 1, 1: 1, 2: 2, 3: 2, 4: 3, 5: 3, 6: 4}


def test_a_rollback_leaves_unknown_fields_untouched() -> None:
    new = release(rows=Table[int, int], more=Table[int, int], count=(int, 0))
    site = Site(new)
    site.edit(lambda shop: shop.more.update({1: 2}))
    site.edit(lambda shop: setattr(shop, "count", 5))
    expected = site.read(contents)
    assert len(site.install(rows(int))) == 1
    check_refused(site, release(rows=Table[int, int], branch=(int, 0)), "`count` is stored")
    site.install(new)
    assert site.read(contents) == expected


Few: Any = Enum("Few", "A")
More: Any = Enum("More", "A B")
Line = record(("count", int))
NewLine = record(("count", int), ("discount", int, 0))


@pytest.mark.parametrize(
    ("old", "new", "harmless", "unknown"),
    [
        (Few, More, More.A, More.B),
        (int, int | None, 1, None),
        (List[Line], List[NewLine], [NewLine(1)], [NewLine(1, 5)]),
    ],
)
def test_a_rollback_is_refused_only_if_a_record_needs_the_newer_type(
    old: Any, new: Any, harmless: object, unknown: object
) -> None:
    site = site_with(new, harmless, harmless, harmless, unknown)
    with pytest.raises(Upgrading):
        site.read(lambda shop: shop.rows[0], rows(old))
    check_refused(site, rows(old), "the check of `rows` has failed at the key 3")
    site.edit(lambda shop: shop.rows.pop(3))
    site.install(rows(old))
    assert site.read(lambda shop: len([*shop.rows.values()])) == 3
    assert not site.install(rows(old))


def test_a_rollback_is_refused_for_a_key_of_the_newer_release() -> None:
    site = Site(release(rows=AnyTable[More, int]))
    site.edit(lambda shop: shop.rows.update({More.B: 1}))
    check_refused(site, release(rows=AnyTable[Few, int]), "cannot read a key")


class Shop(State):
    @command
    def remind(self, user: int) -> None: ...


@StoredAs("Shop")
class WithoutCommand(State, version=2, migrations=[dropping()]):
    pass


class OtherParameter(WithoutCommand):
    @command
    def remind(self, user: str) -> None: ...


class WithAdapter(WithoutCommand):
    @command
    def remind(self, user: int, text: str = "") -> None: ...


def test_a_higher_version_must_be_able_to_run_the_waiting_jobs() -> None:
    site = Site(Shop)
    site.edit(lambda _: context().schedule(timedelta(days=1), Shop.remind, 1).named("r1"))
    check_refused(site, WithoutCommand, "the waiting job 'r1' needs the command `remind`")
    check_refused(site, WithoutCommand, "raftify-cli jobs drop")
    check_refused(site, OtherParameter, "has arguments that `remind` does not accept")
    site.install(WithAdapter)
