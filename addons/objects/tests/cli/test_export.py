"""`raftify-cli export` gives right answers in SQL, and replaces no file by mistake."""

from __future__ import annotations

import json
import math
import signal
import sqlite3
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, nullcontext
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum
from pathlib import Path
from typing import Any, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
from pydantic import BaseModel, ConfigDict, SecretStr

from addons.objects.tests.support.states import Site, replace_records
from addons.objects.tests.support.values.samples import EXACT
from raftify.cli.main import main
from raftify_objects import Locks, Migration, State, StoredAs, Table, each
from raftify_objects.cli.export import command, database
from raftify_objects.store.records import Changes
from raftify_objects.store.replica import Replica

Ask = Callable[[str], list[Any]]


def replica_of(site: Site, directory: Path | None = None) -> Replica:
    replica = Replica(directory)
    replace_records(replica, site.records())
    return replica


@pytest.fixture
def exported(monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[Site], Ask]]:
    """A function that exports a site in small batches, and returns a function for queries."""
    monkeypatch.setattr(database, "_BATCH_RECORDS", 2)
    connections = []

    def export(site: Site) -> Ask:
        connections.append(connection := sqlite3.connect(":memory:"))
        database.write_database(connection, replica_of(site), lambda _: None)
        return lambda sql: [r[0] if len(r) == 1 else r for r in connection.execute(sql)]

    yield export
    for connection in connections:
        connection.close()


def site_with(key: Any, value: Any, records: dict[Any, Any]) -> Site:
    """Return a site whose class has the one table `t`."""
    kind = type("Sheet", (State,), {"__annotations__": {"t": Table[key, value]}})
    site = Site(kind)
    site.edit(lambda sheet: sheet.t.update(records))
    return site


@dataclass
class Line:
    price: Decimal
    shipped: datetime | None = None


@dataclass
class Sale:
    total: Decimal
    at: datetime
    lines: list[Line] = field(default_factory=list)
    wait: timedelta = timedelta(0)


def test_decimals_and_times_are_compared_as_values(exported: Callable[[Site], Ask]) -> None:
    early = datetime(2030, 1, 31, 13, tzinfo=timezone(timedelta(hours=2)))
    middle = datetime(2030, 1, 31, 12, tzinfo=UTC)
    late = datetime(2030, 1, 31, 7, 0, 0, 5, tzinfo=ZoneInfo("America/New_York"))
    sales = {
        1: Sale(Decimal("10.00"), middle, [Line(Decimal("10.00"), middle)], timedelta(days=1)),
        2: Sale(Decimal("9.50"), late, [Line(Decimal("9.50"), late)], timedelta(seconds=1.5)),
        3: Sale(100, early, [Line(Decimal(100), early), Line(Decimal("0.25"))]),  # type: ignore[arg-type]
    }
    ask = exported(site_with(int, Sale, sales))
    for order in ("total", "json_extract(lines, '$[0].price')"):
        assert ask(f"SELECT key FROM t WHERE {order} > 9.6 ORDER BY {order}") == [1, 3]
    for order in ("at", "json_extract(lines, '$[0].shipped')"):
        assert ask(f"SELECT key FROM t ORDER BY {order}") == [3, 1, 2]
    assert ask("SELECT key FROM t WHERE at = datetime('2030-01-31T13:00+01:00')") == [1]
    assert ask("SELECT sum(total), max(total) / 8, sum(wait) FROM t") == [(119.5, 12.5, 86401.5)]
    assert ask("SELECT sum(json_extract(value, '$.price')) FROM t, json_each(lines)") == [119.75]
    assert ask("SELECT total_exact, at_exact FROM t") == [
        ("10.00", None),
        ("9.50", "2030-01-31T07:00:00.000005-05:00[America/New_York]"),
        ("100", "2030-01-31T13:00:00+02:00"),
    ]
    assert ask("SELECT json_extract(lines_exact, '$[0].price') FROM t") == ["10.00", "9.50", "100"]


def test_numbers_that_sqlite_lacks_get_a_second_column(exported: Callable[[Site], Ask]) -> None:
    numbers = [0, 2**63 - 1, 2**63, 2**63 + 1, -(10**400)]
    ask = exported(site_with(int, int, dict(enumerate(numbers))))
    assert ask("SELECT key FROM t WHERE value > 5") == [1, 2, 3]
    assert ask("SELECT coalesce(value_exact, value || '') FROM t") == [*map(str, numbers)]
    ask = exported(site_with(int, float, {2**64: 1, 2**64 + 1: math.nan, 2**65: -math.inf}))
    assert ask("SELECT value / 2, value_exact IS NULL FROM t") == [
        (0.5, 1),
        (None, 0),
        (-math.inf, 1),
    ]
    assert ask("SELECT count(DISTINCT key_exact) FROM t") == [3]


def test_an_exact_sum_omits_no_number(exported: Callable[[Site], Ask]) -> None:
    ask = exported(site_with(int, Decimal | float | None, {1: Decimal(1), 2: 0.5, 3: 2, 4: None}))
    assert ask("SELECT value_exact FROM t") == ["1", "0.5", "2", None]


def test_a_second_column_whose_name_is_taken_is_reported() -> None:
    @dataclass
    class Measure:
        size: Decimal
        size_exact: bool

    with closing(sqlite3.connect(":memory:")) as connection:
        replica = replica_of(site_with(int, Measure, {}))
        (warning,) = database.write_database(connection, replica, lambda _: None).renamed
    assert warning.endswith("is named size_exact_")


class Shade(Enum):
    DARK = "dark"


class Lamp(BaseModel, use_enum_values=True):
    shade: Shade = Shade.DARK
    spares: list[Shade] | None = [Shade.DARK]


def test_a_model_with_enum_values_has_one_text_for_a_member(
    exported: Callable[[Site], Ask],
) -> None:
    lamps = {1: Lamp(), 2: Lamp(shade=Shade.DARK, spares=[Shade.DARK])}
    ask = exported(site_with(int, Lamp, lamps))
    assert ask("SELECT shade, spares FROM t") == [("dark", '["dark"]')] * 2


class Place(NamedTuple):
    shop: str
    day: date


class Crowded(BaseModel):
    model_config = ConfigDict(extra="allow")
    key: str = "007"
    Key: bytes = b"\xff"
    order: Shade = Shade.DARK
    token: SecretStr = SecretStr("s3cret")
    id: UUID | None = None
    extra: int | str = "5"


class Clashes(Locks):
    Orders: Table[str, Crowded]
    orders: Table[tuple[Place, Decimal], bool]
    raftify_export: Table[Shade, Any]
    sqlite_master: Table[int, Decimal]
    motto: str = "42"
    rate: Decimal = Decimal("0.190")
    tags: set[int] = {2, 1}  # noqa: RUF012 - each use gets a copy


def test_each_field_gets_a_name_and_a_type_in_sql(exported: Callable[[Site], Ask]) -> None:
    def fill(state: Clashes) -> None:
        state.Orders["a"] = Crowded(more=1)  # type: ignore[call-arg]
        state.orders[Place("s", date(2030, 1, 2)), Decimal("1.5")] = True
        state.raftify_export[Shade.DARK] = {"n": (1, Decimal(2))}

    site = Site(Clashes)
    site.edit(fill)
    ask = exported(site)
    assert ask('SELECT key__, key_, key, "order", token, id, extra, extra_ FROM orders') == [
        ("a", "007", b"\xff", "DARK", "**********", None, "5", '{"more":1}')
    ]
    assert ask("SELECT key_1_shop, key_1_day, key_2, value FROM orders_") == [
        ("s", "2030-01-02", 1.5, 1)
    ]
    assert ask("SELECT key, value FROM raftify_export_") == [("DARK", '{"n":[1,2.0]}')]
    assert ask("SELECT count(value_exact) FROM _sqlite_master") == [0]
    assert ask("SELECT * FROM raftify_fields") == [
        ("motto", "42", None),
        ("rate", 0.19, "0.190"),
        ("tags", "[1,2]", None),
    ]
    assert ask("SELECT class, version FROM raftify_export") == [("Clashes", 1)]
    assert ask("SELECT sql_column FROM raftify_columns WHERE origin = 'key'")[0] == "key__"


def test_each_kind_of_value_can_be_exported(exported: Callable[[Site], Ask]) -> None:
    hints = {f"t{number}": Table[int, hint] for number, (hint, _) in enumerate(EXACT)}  # type: ignore[valid-type]
    site = Site(type("Samples", (State,), {"__annotations__": hints}))
    for name, (_, value) in zip(hints, EXACT, strict=True):
        site.edit(lambda state, name=name, value=value: getattr(state, name).update({1: value}))  # type: ignore[misc]
    ask = exported(site)
    assert [ask(f"SELECT count(*) FROM {name}") for name in hints] == [[1]] * len(hints)


def test_an_old_record_has_the_default_of_a_new_field(exported: Callable[[Site], Ask]) -> None:
    @dataclass
    class NewLine:
        price: Decimal
        shipped: datetime | None = None
        count: int = 1

    site = site_with(int, Line, {1: Line(Decimal(1))})
    newer = type("Newer", (State,), {"__annotations__": {"t": Table[int, NewLine]}})
    site.install(StoredAs("Sheet")(newer))
    assert exported(site)("SELECT sum(count) FROM t") == [1]


class Menu(State):
    prices: Table[str, float]


class NumberedDishes(Migration, version=2):
    prices: Table[int, Decimal]

    @each("prices")
    def convert(self, dish: str, price: float) -> None:
        self.prices[int(dish)] = Decimal(str(price))


@StoredAs("Menu")
class NumberedMenu(State, version=2, migrations=[NumberedDishes]):
    prices: Table[int, Decimal]


def test_each_moment_of_an_upgrade_has_all_records(exported: Callable[[Site], Ask]) -> None:
    site = Site(Menu, step_records=4)
    site.edit(lambda menu: menu.prices.update({str(n): n + 0.5 for n in range(12)}))
    moments = set()
    for _ in site.steps(NumberedMenu):
        ask = exported(site)
        assert ask("SELECT count(*), sum(value) FROM prices") == [(12, 72.0)]
        moments |= {*ask("SELECT DISTINCT version, typeof(key) FROM raftify_export, prices")}
    assert moments == {(1, "text"), (2, "integer")}


def test_the_file_appears_completely_and_replaces_no_other(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def export(name: str, *options: str, code: int) -> str:
        actual = main(["export", "node:1", str(out / name), *options])
        output = "".join(capsys.readouterr())
        assert actual == code, output
        return output

    out = tmp_path / "out"
    out.mkdir()
    replica = replica_of(site_with(int, int, dict.fromkeys(range(5), 1)), tmp_path)
    monkeypatch.setattr(database, "_BATCH_RECORDS", 2)
    monkeypatch.setattr(command, "_open_copy", lambda _: nullcontext(replica))
    assert json.loads(export("a.db", "--json", code=0))["tables"] == {"t": 5}
    assert sys.platform == "win32" or (out / "a.db").stat().st_mode & 0o777 == 0o600
    assert "--overwrite" in export("a.db", code=2)
    export("a.db", "--overwrite", code=0)
    (out / "backup").write_text("data")
    assert "not an SQLite file" in export("backup", "--overwrite", code=2)
    (out / "b.db-wal").touch()
    assert "b.db-wal exists" in export("b.db", code=2)
    replica.records.write(Changes({b"t\0\x81\x04": b"\xc1"}))
    assert "cannot decode a record of t" in export("a.db", "--overwrite", code=1)
    replica.close(None)
    assert sorted(path.name for path in out.iterdir()) == ["a.db", "b.db-wal", "backup"]
    with closing(sqlite3.connect(out / "a.db")) as connection:
        assert connection.execute("SELECT sum(value) FROM t").fetchone() == (5,)


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no SIGHUP")
@pytest.mark.parametrize("name", ["SIGTERM", "SIGHUP"])
def test_a_signal_leaves_no_copy_of_the_data(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    number = signal.Signals[name]

    async def send_signal(_arguments: object, path: Path, **_options: object) -> None:
        assert tmp_path in path.parents
        assert callable(signal.getsignal(number))  # otherwise the signal would end this process
        signal.raise_signal(number)

    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    monkeypatch.setattr(command, "save_backup", send_signal)
    earlier = signal.signal(number, signal.SIG_DFL)  # the tests can run with `nohup`
    try:
        assert main(["export", "node:1", str(tmp_path / "a.db")]) == 130
    finally:
        signal.signal(number, earlier)
    assert not list(tmp_path.iterdir())
