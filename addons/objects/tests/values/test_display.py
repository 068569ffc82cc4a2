"""How a tool shows records and keys without the class."""

from __future__ import annotations

import json
from collections import deque
from dataclasses import make_dataclass
from datetime import UTC, datetime, time
from decimal import Decimal
from typing import Any

import pydantic
import pytest
from hypothesis import HealthCheck, given, reject, settings
from hypothesis import strategies as st

from addons.objects.tests.support.values.generated import LEAVES, Hint, Source, hints
from addons.objects.tests.support.values.samples import BERLIN, Color
from raftify.errors import ConfigError, MalformedMessage
from raftify_objects.values.codec import Codec
from raftify_objects.values.display import parse_bound, show_key, show_value
from raftify_objects.values.forms.basic import TypeLayout, pack
from raftify_objects.values.keys import KeyCodec


class Login(pydantic.BaseModel, extra="allow"):
    password: pydantic.SecretStr
    tries: int = 0


@pytest.mark.parametrize(
    ("hint", "value", "shown"),
    [
        (Color, Color.RED, "RED"),
        (bytes, b"\xff", "ff"),
        (float, float("-inf"), "-inf"),
        (int, 1 << 14_000, "0x1" + "0" * 3500),
        (deque[int], deque([1], 5), [1]),
        (dict[tuple[int, int], str], {(1, 2): "a"}, {"[1, 2]": "a"}),
        (dict[int | str, int], {1: 2, "1": 3}, [[1, 2], ["1", 3]]),
        (Any, {0: ["a"], "a": 1}, {"0": ["a"], "a": 1}),
        (Any, [Decimal("1.50"), (1,)], ["1.50", [1]]),
        (time, time(2, fold=1), "02:00:00[fold=1]"),
        (
            datetime,
            datetime(2026, 10, 25, 2, 30, tzinfo=BERLIN, fold=1),
            "2026-10-25T02:30:00+01:00[Europe/Berlin]",
        ),
        (
            Login,
            Login.model_validate({"password": "a", "more": 1}),
            {"password": "**********", "tries": 0, "more": 1},
        ),
    ],
    ids=lambda each: type(each).__name__,
)
def test_the_form_of_a_value(hint: Any, value: Any, shown: Any) -> None:
    codec = Codec(hint, "Shop.field")
    assert show_value(codec.encode(value), codec.layouts) == shown


@pytest.mark.slow
@settings(derandomize=True, database=None, deadline=None, suppress_health_check=list(HealthCheck))
@given(hints(depth=1) | hints("union", depth=1) | st.sampled_from(LEAVES), st.data())
def test_each_record_is_shown_as_valid_json(hint: Hint, data: st.DataObject) -> None:
    try:
        codec = Codec(hint.type, "Shop.field")
    except ConfigError:  # two members of a union have the same stored name
        reject()
    shown = show_value(codec.encode(Source(data.draw).value(hint)), codec.layouts)
    assert json.loads(json.dumps(shown, allow_nan=False)) == shown


def test_an_old_object_shows_the_default_and_an_unknown_field() -> None:
    team: Any = make_dataclass("Team", [("total", int, 7)])
    layouts = Codec(list[team], "Shop.teams").layouts
    assert show_value(pack([{"size": 3}]), layouts) == [{"size": 3, "total": 7}]


def test_a_key_is_shown_as_the_words_that_select_it() -> None:
    codec = KeyCodec(tuple[str, datetime, bytes, int], "Shop.teams")
    packed = codec.pack(("5", datetime(2030, 1, 31, 12, tzinfo=UTC), b"\xff", 5))
    shown = show_key(codec.layout, packed)
    assert shown == ["5", "2030-01-31T12:00:00Z", "ff", 5]
    assert parse_bound(codec.layout, [*map(str, shown)]) == packed
    for words in (["5"] * 5, ["5", "2030-01-31T12:00"]):
        with pytest.raises(ConfigError):
            parse_bound(codec.layout, words)


@pytest.mark.parametrize(
    "layouts",
    [[], [TypeLayout("dict")], [TypeLayout("class", {"a": 0}, defaults={"a": pack({})})]],
    ids=["empty", "no parts", "endless default"],
)
def test_an_invalid_shape_is_refused(layouts: list[TypeLayout]) -> None:
    with pytest.raises(MalformedMessage):
        show_value(pack({}), layouts)
