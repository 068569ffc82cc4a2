"""A time in an entry or a query keeps its zone."""

import asyncio
import json
import logging
import os
import re
import subprocess
import sys
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, datetime, time, timedelta, timezone, tzinfo
from decimal import Decimal
from importlib.resources import files
from pathlib import Path
from typing import Any, NamedTuple, TypedDict
from zoneinfo import ZoneInfo

import pytest
from msgspec import defstruct

from raftify import AbstractLogEntry, ConfigError, DataclassStateMachine
from raftify.errors import UnsupportedCommand
from raftify.state_machine import values as state_values
from raftify.state_machine.encoding import fields as zones
from raftify.state_machine.encoding.codec import EntryAdmission, json_result_codec
from raftify.state_machine.encoding.fields import ZoneError
from raftify.testing.simulation import SimulatedCluster
from tests.support.inspection import inside
from tests.support.simulation import has_paused, simulated

BERLIN = ZoneInfo("Europe/Berlin")
NINE = datetime(2027, 3, 22, 9, tzinfo=BERLIN)
TEXT = "2027-03-22T09:00:00+01:00[Europe/Berlin]"


def release(hint: Any, *fields: Any) -> Any:
    return make_dataclass("At", [("value", hint), *fields], bases=(AbstractLogEntry,))


def data_of(value: object) -> bytes:
    return json.dumps({"At": {"value": value}}, separators=(",", ":")).encode()


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (NINE, TEXT),
        (datetime(2027, 10, 31, 2, 30, tzinfo=BERLIN), "2027-10-31T02:30:00+02:00[Europe/Berlin]"),
        (
            datetime(2027, 10, 31, 2, 30, tzinfo=BERLIN, fold=1),
            "2027-10-31T02:30:00+01:00[Europe/Berlin]",
        ),
        # Berlin skips this hour.
        (datetime(2027, 3, 28, 2, 30, tzinfo=BERLIN), "2027-03-28T02:30:00+01:00[Europe/Berlin]"),
        (
            NINE.replace(tzinfo=ZoneInfo("Europe/London")),
            "2027-03-22T09:00:00+00:00[Europe/London]",
        ),
        (time(9, tzinfo=BERLIN), "09:00:00[Europe/Berlin]"),
        (NINE.astimezone(UTC), "2027-03-22T08:00:00Z"),
        (NINE.replace(tzinfo=timezone(timedelta(hours=1))), "2027-03-22T09:00:00+01:00"),
        (NINE.replace(tzinfo=None), "2027-03-22T09:00:00"),
    ],
)
def test_a_time_and_its_text_become_each_other(value: datetime | time, text: str) -> None:
    kind = release(type(value))
    assert kind(value).encode() == data_of(text)
    assert repr(kind.decode(data_of(text)).value) == repr(value)


class Pair(NamedTuple):
    text: str
    at: datetime


class Times(TypedDict):
    at: datetime


Start = defstruct("Start", [("at", datetime)], tag=True)
Note = defstruct("Note", [("at", str)], tag=True)


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (dict[datetime, list[datetime | None]], {NINE: [None, NINE]}),
        (frozenset[datetime], frozenset({NINE})),
        (Pair, Pair(TEXT, NINE)),
        (Times, {"at": NINE}),
        (list[Start | Note], [Note(TEXT), Start(NINE)]),  # type: ignore[valid-type]
        (tuple[Any, bytes, dict[int, float], datetime], ([TEXT, 0.1], b"\xff", {1: 0.5}, NINE)),
    ],
)
def test_only_the_times_get_a_zone_in_any_place(hint: Any, value: object) -> None:
    kind = release(hint, ("ttl", int, 0))
    stored, entry = EntryAdmission(kind).admit(kind(value).encode())
    assert repr(entry.value) == repr(kind.decode(stored).value) == repr(value)


def test_a_number_beside_a_zone_keeps_all_digits_of_a_decimal() -> None:
    kind = release(tuple[datetime, Decimal])
    data = b'{"At":{"value":["%b",19.90000000000000000000]}}' % TEXT.encode()
    entry = kind.decode(EntryAdmission(kind).admit(data)[0])
    assert repr(entry.value) == repr((NINE, Decimal("19.90000000000000000000")))


def test_post_init_sees_the_zone() -> None:
    @dataclass
    class At(AbstractLogEntry):
        value: datetime

        def __post_init__(self) -> None:
            if self.value.tzinfo is not BERLIN:
                raise ValueError

    assert At.decode(At(NINE).encode()) == At(NINE)


def test_a_stored_entry_without_a_zone_still_allows_post_init_to_add_one() -> None:
    @dataclass
    class At(AbstractLogEntry):
        value: datetime
        note: str = "[]"

        def __post_init__(self) -> None:
            self.value = self.value.astimezone(BERLIN)

    stored = b'{"At": {"value": "2027-03-22T09:00:00+01:00", "note": "[]"}}'
    assert repr(At.decode(stored).value) == repr(NINE)


def test_a_result_has_only_the_offset() -> None:
    assert json_result_codec(datetime)[0](NINE) == b'"2027-03-22T09:00:00+01:00"'


class Unnamed(tzinfo):  # type: ignore[misc]
    """Like the zones of dateutil, it has an offset only for a date."""

    def utcoffset(self, value: datetime | None) -> timedelta | None:
        return value and timedelta(hours=1)

    def dst(self, value: datetime | None) -> None:
        return None


def test_a_zone_that_a_member_cannot_load_is_refused_in_the_caller() -> None:
    with pytest.raises(ConfigError, match="ZoneInfo"):
        release(datetime)(NINE.replace(tzinfo=Unnamed())).encode()  # type: ignore[abstract]


@pytest.mark.parametrize("name", ["Mars/Olympus", "Europe", "../UTC", "/UTC", "", "Asia/Tokyo"])
def test_an_unknown_zone_or_another_offset_is_an_error_with_its_name(name: str) -> None:
    with pytest.raises(ZoneError, match=f"{name!r}.*PYTHONTZPATH"):
        release(datetime).decode(data_of(TEXT.replace("Europe/Berlin", name)))


@pytest.mark.slow
def test_with_the_variable_of_the_image_the_package_wins_over_the_system(tmp_path) -> None:
    pytest.importorskip("tzdata")
    image = (Path(__file__).parents[3] / "deploy/container/Containerfile").read_text()
    assert re.search(r"pip install .* tzdata", image)
    [path] = re.findall(r"(?m)^ENV PYTHONTZPATH=(.*)", image)
    # This version of the package gives Berlin the rules of Tokyo.
    folder = tmp_path / "tzdata/zoneinfo/Europe"
    folder.mkdir(parents=True)
    for package in folder, *folder.parents[:2]:
        (package / "__init__.py").touch()
    (folder / "Berlin").write_bytes((files("tzdata") / "zoneinfo/Asia/Tokyo").read_bytes())
    program = f"""if True:
        from dataclasses import make_dataclass
        from datetime import datetime
        from raftify import AbstractLogEntry
        At = make_dataclass("At", [("value", datetime)], bases=(AbstractLogEntry,))
        At.decode({data_of(TEXT.replace("+01:00", "+09:00"))!r})"""
    variables = os.environ | {"PYTHONTZPATH": path}
    subprocess.run([sys.executable, "-c", program], check=True, cwd=tmp_path, env=variables)


@dataclass
class NextWeek(AbstractLogEntry[datetime]):
    at: datetime


@dataclass
class Calendar(DataclassStateMachine):
    entry_type = query_type = NextWeek
    meetings: list[datetime] = field(default_factory=list)

    def apply(self, entry: NextWeek) -> datetime:
        self.meetings.append(self.query(entry))
        return self.meetings[-1]

    def query(self, query: NextWeek) -> datetime:
        return query.at + timedelta(weeks=1)


@pytest.mark.slow
@simulated(machine=Calendar)
async def test_a_week_later_is_the_same_hour_on_each_member(cluster: SimulatedCluster) -> None:
    expected = Calendar().apply(NextWeek(NINE))
    callers = [cluster.client(), *(node.raft for node in cluster.running())]
    for caller in callers:
        assert await caller.propose(NextWeek(NINE)) == expected
        assert await caller.query(NextWeek(NINE)) == expected
    await cluster.converge()
    assert {repr(node.machine.meetings) for node in cluster.running()} == {repr([expected] * 4)}


@pytest.mark.parametrize("found", ["Mars/Olympus", "Asia/Tokyo"], ids=["missing", "other rules"])
@simulated(machine=Calendar)
async def test_a_member_without_these_rules_pauses_and_names_the_zone(
    cluster: SimulatedCluster, caplog: pytest.LogCaptureFixture, found: str
) -> None:
    leader = await cluster.leader()
    member = next(node for node in cluster.running() if node is not leader)
    member.crash()
    await leader.raft.propose(NextWeek(NINE))
    await cluster.converge()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(zones, "ZoneInfo", lambda _name: ZoneInfo(found))
        cluster.logger = logging.getLogger(__name__)
        member.start()
        await cluster.until(lambda: has_paused(member))
        assert "the time zone 'Europe/Berlin'" in caplog.text
        assert "Europe/Berlin" in inside(member).pause
        assert member.machine.meetings == []
        with pytest.raises(UnsupportedCommand, match="Europe/Berlin"):
            await cluster.client().propose(b'{"NextWeek":{"at":"%b"}}' % TEXT.encode())


@pytest.mark.slow
@simulated(machine=Calendar)
async def test_a_member_without_the_zone_also_pauses_at_a_copy_of_the_state(
    cluster: SimulatedCluster,
) -> None:
    leader = await cluster.leader()
    member = next(node for node in cluster.running() if node is not leader)
    member.crash()
    await leader.raft.propose(NextWeek(NINE))
    await cluster.converge()
    with pytest.MonkeyPatch.context() as patch:
        for module in zones, state_values:
            patch.setattr(module, "ZoneInfo", lambda _name: ZoneInfo("Mars/Olympus"))
        member.start()
        await asyncio.sleep(20)
        assert member in cluster.running()
        assert "Europe/Berlin" in inside(member).pause
    member.crash()
    member.start()
    await cluster.converge()
    assert member.machine.meetings == leader.machine.meetings
