"""A stored time is the same on a system that lacks its zone, or has other rules for it."""

from __future__ import annotations

import copy
import shutil
import sys
import zoneinfo
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, time, timedelta
from decimal import Decimal, localcontext
from pathlib import Path
from typing import Any
from zoneinfo import ZoneInfo

import pydantic
import pytest

from raftify import ConfigError
from raftify.errors import UnsupportedCommand
from raftify_objects.values.codec import Codec
from raftify_objects.values.display import show_value
from raftify_objects.values.methods import Method, split_call

KEY = "Test/Home"
#: Gives `KEY` the rules of another zone, or removes it. It returns the zone if it exists.
Install = Callable[[str | None], Any]


@dataclass
class Meeting:
    at: datetime
    daily: time
    guests: int = 0


MEETINGS = Codec(Meeting, "S.t")


@pytest.fixture
def install(tmp_path: Path) -> Iterator[Install]:
    system = zoneinfo.TZPATH
    target = tmp_path / KEY
    target.parent.mkdir()

    def replace(rules: str | None) -> ZoneInfo | None:
        ZoneInfo.clear_cache(only_keys=[KEY])
        if rules is None:
            target.unlink()
            return None
        files = [file for folder in system if (file := Path(folder, rules)).exists()]
        if not files:
            pytest.skip("the system has no files of time zones")
        shutil.copy(files[0], target)
        return ZoneInfo(KEY)

    zoneinfo.reset_tzpath([tmp_path, *system])
    yield replace
    zoneinfo.reset_tzpath(system)
    ZoneInfo.clear_cache(only_keys=[KEY])


def meeting_in(zone: ZoneInfo) -> Meeting:
    """Return a meeting in the hour that Berlin repeats."""
    return Meeting(datetime(2026, 10, 25, 2, 30, tzinfo=zone, fold=1), time(9, tzinfo=zone))


@pytest.mark.parametrize("rules", [None, "Asia/Tokyo", "UTC"])
def test_a_record_is_the_same_on_another_system(install: Install, rules: str | None) -> None:
    data = MEETINGS.encode(meeting_in(install("Europe/Berlin")))
    shown = show_value(data)
    install(rules)
    meeting = MEETINGS.decode(data)
    assert meeting.at.isoformat() == "2026-10-25T02:30:00+01:00"
    assert meeting.at.astimezone(UTC) == datetime(2026, 10, 25, 1, 30, tzinfo=UTC)
    assert (meeting.at.fold, str(meeting.at.tzinfo)) == (1, KEY)
    assert meeting.daily.isoformat() == "09:00:00"
    assert len({meeting.at, copy.deepcopy(meeting).at, MEETINGS.decode(data).at}) == 1
    assert f"{meeting.at:%H %Z}" == "02 UTC+01:00"
    assert show_value(data) == shown
    assert MEETINGS.changed(meeting, data) is None

    meeting.guests = 1
    changed = MEETINGS.encode(meeting)
    berlin = install("Europe/Berlin")
    assert repr(MEETINGS.decode(changed).at) == repr(meeting_in(berlin).at)
    assert MEETINGS.decode(changed).daily.tzinfo is berlin


def test_a_skipped_hour_stays_a_separate_key(install: Install) -> None:
    """Berlin skips 02:00 in this night, so it is the same instant as 03:00."""
    zone, codec = install("Europe/Berlin"), Codec(dict[datetime, int], "S.t")
    data = codec.encode({datetime(2026, 3, 29, hour, tzinfo=zone): hour for hour in (1, 2, 3)})
    install(None)
    hours = codec.decode(data)
    assert [*hours.values()] == [1, 2, 3]
    assert hours == codec.decode(data)
    assert codec.changed(hours, data) is None


def test_other_times_follow_the_rules_of_the_system(install: Install) -> None:
    data = MEETINGS.encode(meeting_in(install("Europe/Berlin")))
    tokyo = install("Asia/Tokyo")
    meeting = MEETINGS.decode(data)
    assert datetime.now(meeting.at.tzinfo).tzinfo is tokyo
    meeting.at += timedelta(days=1)
    assert meeting.at.isoformat() == "2026-10-26T02:30:00+09:00"
    assert MEETINGS.decode(MEETINGS.encode(meeting)).at.tzinfo is tokyo


def test_no_offset_is_guessed_in_a_missing_zone(install: Install) -> None:
    data = MEETINGS.encode(meeting_in(install("Europe/Berlin")))
    install(None)
    meeting = MEETINGS.decode(data)
    meeting.at += timedelta(days=200)
    with pytest.raises(ConfigError, match=f"lacks the time zone {KEY}.*tzdata"):
        meeting.at.isoformat()
    with pytest.raises(TypeError, match=r"S\.t\.at: this system lacks the time zone"):
        MEETINGS.encode(meeting)


@pytest.mark.slow
def test_the_searches_for_missing_zones_in_one_call_are_limited(install: Install) -> None:
    def plan(_self: object, times: list[datetime]) -> None: ...

    method = Method(plan, "command", "S.plan")
    times = [meeting_in(install("Europe/Berlin")).at] * 6000
    _, arguments = split_call(method.encode_call([times], {}))
    assert method.decode_arguments(arguments) == ((times,), {})
    install(None)
    with pytest.raises(UnsupportedCommand, match="split it into several"):
        method.decode_arguments(arguments)


def test_a_process_without_pydantic_keeps_its_offsets(monkeypatch: pytest.MonkeyPatch) -> None:
    codec = Codec(datetime, "S.t")
    parsed = pydantic.TypeAdapter(datetime).validate_python("2030-01-01T12:00+02:00")
    data = codec.encode(parsed)
    monkeypatch.delitem(sys.modules, "pydantic_core")
    returned = codec.decode(data)
    assert returned.isoformat() == parsed.isoformat()
    assert codec.changed(copy.deepcopy(returned), data) is None


def test_the_decimal_context_changes_no_record() -> None:
    codec = Codec(Decimal, "S.t")
    data = codec.encode(Decimal("1.25E+30"))
    with localcontext(capitals=0, prec=1):
        assert codec.changed(codec.decode(data), data) is None
