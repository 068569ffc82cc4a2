"""The JSON of records and keys, which a tool shows and reads without the class."""

from __future__ import annotations

import json
from collections import deque
from dataclasses import dataclass, make_dataclass
from datetime import UTC, datetime, time
from decimal import Decimal
from typing import Annotated, Any

import pydantic
import pytest
from pydantic import SecretStr

from raftify import ConfigError, StoredAs
from raftify.errors import MalformedMessage
from raftify.objects.values.codec import Codec
from raftify.objects.values.forms.basic import TypeLayout, pack
from raftify.objects.values.json.records import FieldJson, KeyJson
from raftify.objects.values.keys import FieldLayout, KeyCodec
from tests.support.values.generated import describe
from tests.support.values.samples import BERLIN, Color


class Login(pydantic.BaseModel, extra="allow"):
    name: str
    password: SecretStr
    since: datetime = datetime(2030, 1, 1, tzinfo=UTC)
    is_admin: bool = False


@dataclass
class Team:
    title: Annotated[str, StoredAs("name")]
    logins: list[Login]
    total: Decimal = 0  # type: ignore[assignment]


def converter(hint: Any) -> tuple[Codec, FieldJson]:
    codec = Codec(hint, "Shop.teams")
    return codec, FieldJson("teams", FieldLayout(None, codec.layouts))


def mark(name: str, value: object) -> dict[str, object]:
    return {"$raftify": name, "value": value}


@pytest.mark.parametrize(
    ("hint", "value", "shown"),
    [
        (Color, Color.RED, Color.RED.value),
        (bytes, b"\xff", mark("hex", "ff")),
        (float, float("-inf"), mark("float", "-inf")),
        (int, 1 << 14_000, mark("hex", "1" + "0" * 3500)),
        (deque[int], deque([1], 5), mark("maxlen 5", [1])),
        (dict[tuple[int, int], str], {(1, 2): "a"}, mark("pairs", [[[1, 2], "a"]])),
        (dict[str, int], {"$raftify": 1}, mark("pairs", [["$raftify", 1]])),
        (Any, [Decimal("1.50"), (1,)], [mark("as Decimal", "1.50"), mark("as tuple", [1])]),
        (str | Decimal, "1.5", mark("as str", "1.5")),
        (str | Decimal, "a", "a"),
        (time, time(2, fold=1), mark("stored 0200000000000001", "02:00:00")),
        (
            datetime,
            datetime(2026, 10, 25, 2, 30, tzinfo=BERLIN, fold=1),
            "2026-10-25T02:30:00+01:00[Europe/Berlin]",
        ),
    ],
    ids=lambda each: type(each).__name__,
)
def test_each_value_has_an_exact_form(hint: Any, value: Any, shown: Any) -> None:
    codec, field = converter(hint)
    assert field.show_value(codec.encode(value)) == shown
    assert describe(codec.decode(field.parse_value(json.dumps(shown)))) == describe(value)


def test_a_marked_time_cannot_be_edited_without_effect() -> None:
    with pytest.raises(ConfigError, match="differs from its mark"):
        converter(time)[1].parse_value(json.dumps(mark("stored 0200000000000001", "03:00:00")))


def test_an_old_record_shows_the_default_and_an_unknown_field() -> None:
    old = Codec(make_dataclass("Team", [("name", str), ("logins", list), ("size", int)]), "")
    record = old.encode(old.owners[0]("a", [], 3))
    assert converter(Team)[1].show_value(record) == {
        "logins": [],
        "name": "a",
        "total": "0",
        "size": mark("unknown", 3),
    }


def team() -> Team:
    logins = [
        Login.model_validate({"name": name, "password": f"{name}!", "seen": (1, Decimal(2))})
        for name in ("ann", "bob")
    ]
    logins[1].is_admin = True
    return Team("a", logins)


def test_an_edit_changes_only_the_edited_field() -> None:
    codec, field = converter(Team)
    expected = team()
    record = codec.encode(expected)
    shown = field.show_value(record)
    assert "ann!" not in json.dumps(shown)
    shown["logins"][0]["name"] = "eve"
    expected.logins[0].name = "eve"
    edited = codec.decode(field.parse_value(json.dumps(shown), record))
    assert codec.encode(edited) == codec.encode(expected)


def test_a_secret_stays_with_its_item() -> None:
    codec, field = converter(Team)
    record = codec.encode(team())
    shown = field.show_value(record)
    shown["logins"].reverse()
    logins = codec.decode(field.parse_value(json.dumps(shown), record)).logins
    assert [login.password.get_secret_value() for login in logins] == ["bob!", "ann!"]
    shown["logins"][0]["name"] = "eve"
    with pytest.raises(ConfigError, match=r"teams.logins\[0\].password: .*give the secret"):
        field.parse_value(json.dumps(shown), record)


def test_a_tool_does_not_guess_which_secret_was_removed() -> None:
    codec, field = converter(list[SecretStr])
    with pytest.raises(ConfigError, match="give the secret"):
        field.parse_value('["**********"]', codec.encode([SecretStr("a"), SecretStr("b")]))


def test_an_omitted_field_does_not_reset_its_value() -> None:
    codec, field = converter(Team)
    record = codec.encode(team())
    shown = field.show_value(record)
    del shown["total"]  # it has its default
    field.parse_value(json.dumps(shown), record)
    del shown["logins"][1]["is_admin"]
    with pytest.raises(ConfigError, match=r"logins\[1\].is_admin: the field is omitted"):
        field.parse_value(json.dumps(shown), record)


def test_a_damaged_record_can_be_replaced() -> None:
    assert converter(int)[1].parse_value("5", b"\xc1") == pack(5)


def test_a_key_is_json_or_words() -> None:
    codec = KeyCodec(tuple[str, datetime, bytes, int], "Shop.teams")
    packed = codec.pack(("5", datetime(2030, 1, 31, 12, tzinfo=UTC), b"\xff", 5))
    keys = KeyJson("teams", codec.layout)
    assert keys.show(packed) == ["5", "2030-01-31T12:00:00Z", mark("hex", "ff"), 5]
    assert keys.parse(json.dumps(keys.show(packed))) == packed
    words = ["5", "2030-01-31T13:00+01:00", json.dumps(mark("hex", "ff")), "5"]
    assert keys.parse_words(words) == packed
    with pytest.raises(ConfigError, match="expected 4 items, not 1"):
        keys.parse_words(["5"])
    with pytest.raises(ConfigError, match="needs an offset"):
        keys.parse_words(["5", "2030-01-31T12:00"], is_prefix=True)


@pytest.mark.parametrize(
    "layouts", [[], [TypeLayout("list")], [TypeLayout("union", {"a": 0})]], ids=str
)
def test_an_invalid_shape_is_refused(layouts: list[TypeLayout]) -> None:
    with pytest.raises(MalformedMessage):
        FieldJson("teams", FieldLayout(None, layouts))
