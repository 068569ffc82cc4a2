"""The code of a migration: its definition, and the checks of its steps."""

from __future__ import annotations

import functools
import itertools
from collections.abc import Callable
from dataclasses import dataclass, field, make_dataclass
from datetime import date, timedelta
from typing import Annotated, Any

import pydantic
import pytest

from addons.objects.tests.support.states import Site
from addons.objects.tests.upgrades.shops import Shop, release
from raftify.errors import ConfigError
from raftify_objects import Migration, State, StoredAs, Table, context, each
from raftify_objects.errors import UpgradeRefused
from raftify_objects.state.transaction import MAX_TRANSACTION_BYTES
from raftify_objects.testing import upgraded


def converted(convert: Callable[[Any, int, int], None], hint: Any = int, **options: bool) -> Site:
    """Return a site whose 20 rows the method `convert` has converted."""
    convert.__annotations__ = {"key": int, "value": int}
    table: Any = Table
    fields = {"rows": table[int, hint], "others": Table[int, int]}
    body = {"__annotations__": fields, "__module__": __name__}
    body["convert"] = each("rows", **options)(convert)  # type: ignore[assignment]
    site = Site(release(rows=Table[int, int]), step_records=16)
    site.edit(lambda shop: shop.rows.update({number: number for number in range(20)}))
    for step in site.steps(release(type("M", (Migration,), body, version=2), **fields)):
        assert step.size < MAX_TRANSACTION_BYTES + 1000
    return site


@pytest.mark.parametrize("shrinks", [False, True])
def test_two_keys_that_become_one_are_refused(shrinks: bool) -> None:
    def convert(self: Any, key: int, value: int) -> None:
        self.rows[min(key, 18)] = value

    with pytest.raises(UpgradeRefused, match=r"key 19: it overwrites M\.rows\[18\] .*rows\.get"):
        converted(convert, shrinks=shrinks)


def test_a_merge_reads_its_key_and_needs_shrinks() -> None:
    def convert(self: Any, key: int, value: int) -> None:
        self.rows[min(key, 18)] = self.rows.get(min(key, 18), 0) + value
        self.others[key] = value  # it must not hide the smaller number

    with pytest.raises(UpgradeRefused, match="key 19: it got 20 records, but added only 19"):
        converted(convert, reads_converted=True)
    del convert._raftify_each  # type: ignore[attr-defined]
    site = converted(convert, shrinks=True, reads_converted=True)
    assert site.read(lambda shop: (len(shop.rows), shop.rows[18])) == (19, 37)


def test_the_read_of_an_earlier_call_allows_no_assignment() -> None:
    def convert(self: Any, key: int, value: int) -> None:
        self.rows[key] = value
        if key == 0:
            self.others.setdefault(0, value)
        else:
            self.others[0] = value

    with pytest.raises(UpgradeRefused, match=r"key 1: it overwrites M\.others\[0\]"):
        converted(convert)


@pytest.mark.parametrize("look", [lambda rows: sum(rows.values()), lambda rows: 0 in rows])
def test_a_scan_and_a_test_for_a_key_allow_no_assignment(look: Callable[[Any], object]) -> None:
    def convert(self: Any, key: int, value: int) -> None:
        self.rows[key] = value
        look(self.others)
        self.others[0] = value

    with pytest.raises(UpgradeRefused, match=r"key 1: it overwrites M\.others\[0\]"):
        converted(convert)


@pytest.mark.parametrize(
    "code", ["self.totals[value] = key", "key > 1 or self.moved.update({1: 1})"]
)
def test_each_record_of_a_dropped_source_must_arrive_somewhere(code: str) -> None:
    class Move(Migration, version=2, drops=("rows",)):
        moved: Table[int, int]
        totals: dict[int, int] = {}  # noqa: RUF012 - a field

        @each("rows")
        def move(self, key: int, value: int) -> None:
            exec(code, {"self": self, "key": key, "value": value})

    site = Site(release(rows=Table[int, int]))
    site.edit(lambda shop: shop.rows.update({1: 5, 2: 5}))
    with pytest.raises(UpgradeRefused, match=r"key 2: it has assigned no record.*shrinks=True"):
        site.install(release(Move, moved=Table[int, int], totals=(dict[int, int], {})))


def test_a_table_of_old_ids_does_not_hide_two_equal_keys() -> None:
    class ByEmail(Migration, version=2, drops=("users",)):
        accounts: Table[str, int]
        old_ids: Table[int, str]

        @each("users")
        def move(self, key: int, user: tuple[str, int]) -> None:
            self.accounts[user[0].lower()] = user[1]
            self.old_ids[key] = user[0].lower()

    site = Site(release(users=Table[int, tuple[str, int]]))
    site.edit(lambda shop: shop.users.update({1: ("Ann@x", 100), 2: ("ann@x", 5), 3: ("bob@x", 7)}))
    with pytest.raises(UpgradeRefused, match=r"key 2: it overwrites ByEmail\.accounts\['ann@x'\]"):
        site.install(release(ByEmail, accounts=Table[str, int], old_ids=Table[int, str]))


def test_a_lost_record_of_an_earlier_step_is_named() -> None:
    def convert(self: Any, key: int, value: int) -> None:
        if key not in (3, 18):
            self.rows[key] = value

    with pytest.raises(UpgradeRefused, match=r"key 3: .* only 18.*Correct that record.*shrinks"):
        converted(convert)


def test_a_field_that_is_not_declared_is_no_fault_of_a_record() -> None:
    def convert(self: Any, key: int, value: int) -> None:
        self.totals[key] = value

    advice = r"`self.totals` \(at test_migrations.py:\d+\).*Declare `totals` in M, .* version 2"
    with pytest.raises(UpgradeRefused, match=advice) as refusal:
        converted(convert)
    assert "record" not in str(refusal.value).partition("M.convert")[2]


def test_a_missing_attribute_of_a_value_names_its_record() -> None:
    def convert(self: Any, key: int, value: Any) -> None:
        self.rows[key] = value.total

    with pytest.raises(UpgradeRefused, match=r"key 0: it raised AttributeError.*Correct that"):
        converted(convert)


def test_a_migration_with_another_type_than_the_class_is_named() -> None:
    class Double(Migration, version=2):
        rows: Table[int, int]

        @each("rows")
        def convert(self, key: int, value: int) -> None:
            self.rows[key] = 2 * value

    site = Site(release(rows=Table[int, int]))
    with pytest.raises(UpgradeRefused, match="migration Double stores `rows` with") as refusal:
        site.install(release(Double, rows=Table[int, str]))
    assert "needs a migration" not in str(refusal.value)


def test_a_key_from_an_earlier_migration_is_no_stored_key() -> None:
    class Shift(Migration, version=2):
        rows: Table[int, int]

        @each("rows")
        def convert(self, key: int, value: int) -> None:
            self.rows[key + 1] = value

    class Divide(Migration, version=3):
        rows: Table[int, int]

        @each("rows")
        def convert(self, key: int, value: int) -> None:
            self.rows[key] = 1 // value

    site = Site(release(rows=Table[int, int]))
    site.edit(lambda shop: shop.rows.update({1: 0, 2: 5}))
    with pytest.raises(UpgradeRefused, match=r"key 2: .*a release with version 2") as refusal:
        site.install(release(Shift, Divide, rows=Table[int, int]))
    assert "release that ran last" not in str(refusal.value)


def test_a_new_field_with_the_current_date_gets_only_its_advice() -> None:
    table: Any = Table
    day = "day", date, field(default_factory=date.today)
    site = Site(release(rows=table[int, make_dataclass("Row", [("name", str)])]))
    with pytest.raises(UpgradeRefused, match=r"no current date.*a migration that sets it$"):
        site.install(release(rows=table[int, make_dataclass("Row", [("name", str), day])]))


def test_the_old_records_of_a_target_do_not_hide_a_loss() -> None:
    class Merge(Migration, version=2, drops=("others",)):
        rows: Table[int, int]

        @each("others")
        def merge(self, key: int, value: int) -> None:
            self.rows[key] = value

    site = Site(release(rows=Table[int, int], others=Table[int, int]))
    site.edit(lambda shop: (shop.rows.update({1: 1, 2: 2}), shop.others.update({2: 0, 3: 3})))
    with pytest.raises(UpgradeRefused, match=r"key 2: it overwrites Merge\.rows\[2\]"):
        site.install(release(Merge, rows=Table[int, int]))


def test_a_split_into_new_tables_does_not_hide_a_loss() -> None:
    class Split(Migration, version=2, drops=("rows",)):
        even: Table[int, int]
        odd: Table[int, int]
        large: Table[int, int]

        @each("rows")
        def split(self, key: int, value: int) -> None:
            (self.odd if value % 2 else self.even)[value] = key
            if value > 1:
                self.large[value] = key

    table = Table[int, int]
    target = release(Split, even=table, odd=table, large=table)
    site = Site(release(rows=table))
    site.edit(lambda shop: shop.rows.update(enumerate([*range(9), 8])))
    with pytest.raises(UpgradeRefused, match=r"key 9: it overwrites Split\.even\[8\]"):
        site.install(target)
    site = Site(release(rows=table))
    site.edit(lambda shop: shop.rows.update(enumerate(range(10))))
    site.install(target)


def test_a_dict_can_be_the_target() -> None:
    class Texts(Migration, version=2):
        rows: dict[int, str] = {}  # noqa: RUF012 - a field

        @each("rows")
        def convert(self, key: int, value: int) -> None:
            self.rows[key] = str(value)

    site = Site(release(rows=(dict[int, int], {3: 1, 1: 2, 2: 3})))
    site.install(release(Texts, rows=(dict[int, str], {})))
    assert site.read(lambda shop: shop.rows) == {3: "1", 1: "2", 2: "3"}


def test_large_records_only_shrink_the_steps() -> None:
    def convert(self: Any, key: int, value: int) -> None:
        self.rows[key] = bytes(300_000)

    assert converted(convert, bytes).read(lambda shop: len([*shop.rows])) == 20


SHARED = [1]


def test_each_record_can_get_the_same_constant() -> None:
    def convert(self: Any, key: int, value: int) -> None:
        self.rows[key] = SHARED

    assert converted(convert, list[int]).read(lambda shop: [*shop.rows.values()]) == [[1]] * 20


def catch_a_mistake(self: Any) -> int:
    try:
        self.rwos = 1
    except Exception:  # noqa: BLE001 - the subject of the test
        return 0
    return 1


def store_twice(migration: Any) -> list[int]:
    row = migration.rows[99] = [0]
    return row


@pytest.mark.parametrize(
    ("hint", "good", "bad", "problem"),
    [
        (int, 0, lambda _: "text", "expected int"),
        (Annotated[int, pydantic.Field(ge=0)], 0, lambda _: -1, "0"),
        (list[int], (), store_twice, "the same list is in"),
        (bytes, b"", lambda _: bytes(3 << 20), "exceed 2 MiB"),
        (int, 0, catch_a_mistake, "M.rwos is not a field"),
        (int, 0, lambda _: context().schedule(timedelta(1), Shop.count), "cannot schedule"),
    ],
)
def test_a_step_has_the_checks_of_a_command(
    hint: Any, good: object, bad: Any, problem: str, caplog: pytest.LogCaptureFixture
) -> None:
    def convert(self: Any, key: int, value: int) -> None:
        self.rows[key] = bad(self) if key == 13 else [] if good == () else good

    with pytest.raises(UpgradeRefused, match=f"M.convert has failed at the key 13: .*({problem})"):
        converted(convert, hint)


SEEN: set[int] = set()
NUMBERS = itertools.count()
TOTAL = 0


def from_a_set(key: int) -> int:
    SEEN.add(key)
    return len(SEEN)


def from_a_global(_key: int) -> int:
    global TOTAL  # noqa: PLW0603 - the subject of the test
    TOTAL += 1
    return TOTAL


def numbered(number: Callable[[int], int]) -> Any:
    """Return the result of `upgraded` for a migration that stores `number(key)` in one row."""

    class Number(Migration, version=2):
        rows: Table[int, int]

        @each("rows")
        def convert(self, key: int, value: int) -> None:
            self.rows[key] = number(key)

    old = release(rows=Table[int, int])()
    old.rows[99] = 0
    return upgraded(old, release(Number, rows=Table[int, int]))


@pytest.mark.parametrize("number", [from_a_set, from_a_global, lambda _: next(NUMBERS)])
def test_upgraded_refuses_a_change_of_a_global(number: Callable[[int], int]) -> None:
    with pytest.raises(UpgradeRefused, match="Keep that value in a field"):
        numbered(number)


def test_a_site_compares_no_globals() -> None:
    def convert(self: Any, key: int, value: int) -> None:
        from_a_global(key)
        self.rows[key] = -value

    assert converted(convert).read(lambda shop: shop.rows[19]) == -19


@functools.cache
def square(value: int) -> int:
    return value * value


def test_upgraded_allows_a_cache() -> None:
    assert numbered(square).rows[99] == 9801


@pytest.mark.parametrize(
    ("code", "message"),
    [
        ("class M(Migration): ...", "write `class M.Migration, version=2.`"),
        ("class M(Migration, version=1): ...", "the version of the migration M"),
        ("class M(Migration, version=2, drops='ab'): ...", "tuple of names"),
        ("class M(Migration, version=2):\n async def finish(self): ...", "without `async`"),
        ("@each\ndef f(self, v: int): ...", "needs the name of a field"),
        ("@each('a')\ndef f(self): ...", "a key and a value"),
        ("@each('a')\ndef f(self, v: int): yield", "`yield`"),
        ("@each('a')\ndef f(self, k: int, v): ...", "`v` of f needs a type hint"),
        ("@each('a')\n@each('b')\ndef f(self, v: int): ...", "only one @each"),
        ("class S(State, version=3, migrations=[Two]): ...", "must end at its version 3"),
        ("class S(State, version=4, migrations=[Two, Four]): ...", "without a gap"),
        ("class S(State, version=2):\n @each('a')\n def f(self, v: int): ...", "of a Migration"),
        (
            (
                "class M(Migration, version=2):\n @each('a')\n def f(self, v: type): ...\n"
                "class S(State, version=2, migrations=[M]): ..."
            ),
            "M.f",
        ),
    ],
)
def test_mistakes_in_a_definition(code: str, message: str) -> None:
    start = "class Two(Migration, version=2): ...\nclass Four(Migration, version=4): ...\n"
    names = {"State": State, "Migration": Migration, "each": each, "__name__": __name__}
    with pytest.raises(ConfigError, match=message):
        exec(compile(start + code, "test", "exec", dont_inherit=True), names)


@dataclass(frozen=True)
class Seat:
    row: int
    side: str = ""


def test_a_drop_cannot_merge_the_keys_of_a_dict() -> None:
    class NoSide(Migration, version=2, drops=("rows.side",)):
        pass

    site = Site(release(rows=Table[int, dict[tuple[Seat, int], int]]))
    with pytest.raises(UpgradeRefused, match=r"`rows\.side` in `drops` is a part of the keys"):
        site.install(release(NoSide, rows=Table[int, dict[tuple[Seat, int], int]]))
    site = Site(release(rows=Table[int, dict[int, Seat]]))
    site.install(release(NoSide, rows=Table[int, dict[int, Seat]]))


def test_a_public_method_without_each_is_refused() -> None:
    with pytest.raises(ConfigError, match=r"Cents\.convert\. Add @each"):

        class Cents(Migration, version=2):
            prices: Table[str, int]

            def convert(self, item: str, price: int) -> None:
                self.prices[item] = 100 * price

            def finish(self) -> None:
                self.convert("tea", 1)  # a use of the name makes no difference

    class WithHelper(Migration, version=2):
        prices: Table[str, int]

        def _cents(self, price: int) -> int:
            return 100 * price

        def finish(self) -> None:
            self.prices.update({item: self._cents(price) for item, price in self.prices.items()})


def empty(name: str, version: int) -> Any:
    return type(name, (Migration,), {}, version=version)


@pytest.mark.parametrize("is_new_cluster", [False, True])
def test_a_site_refuses_another_migration_for_a_stored_version(is_new_cluster: bool) -> None:
    hotfix = release(empty("Cents", 2))
    site = Site(hotfix if is_new_cluster else release())
    site.install(hotfix)
    for merged in (release(empty("Other", 2)), release(empty("Other", 2), empty("Cents", 3))):
        with pytest.raises(UpgradeRefused, match="keeps Cents as version 2"):
            site.install(merged)
    site.install(release(StoredAs("Cents")(empty("Renamed", 2))))
    site.install(release(empty("Other", 3)))  # the site still knows the name for version 2
    with pytest.raises(UpgradeRefused, match="keeps Cents as version 2"):
        site.install(release(empty("Wrong", 2), empty("Other", 3)))


def test_a_version_that_the_site_does_not_know_can_have_any_migration() -> None:
    Site(release(empty("Third", 3))).install(release(empty("Second", 2), empty("Third", 3)))
