"""The bytes of keys have the order of the keys."""

from __future__ import annotations

import decimal
import enum
import json
import math
from datetime import UTC, date, datetime, time
from decimal import Decimal
from typing import Any, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftify.errors import ConfigError, MalformedMessage
from raftify_objects.values.display import parse_bound, show_key
from raftify_objects.values.keys import KeyCodec


class Priority(enum.IntEnum):
    LOW = 10
    HIGH = -1
    NORMAL = 2


class Seat(NamedTuple):
    row: str
    number: int


TEXTS = st.text("\0\1a\xff\uffff\U00010000", max_size=3)
BYTES = st.lists(st.sampled_from([0, 1, 255]), max_size=3).map(bytes)
EDGES = st.builds(
    lambda sign, size, step: sign * 256**size + step,
    st.sampled_from([1, -1]),
    st.integers(0, 20),
    st.integers(-1, 1),
)
FLOATS = st.floats(allow_nan=False) | st.sampled_from([0.0, -0.0, 1.0, 5e-324, -math.inf])
#: Few digits, so that equal numbers and common prefixes are frequent.
DECIMALS = st.builds(
    lambda sign, digits, exponent: Decimal(f"{sign}{digits}E{exponent}"),
    st.sampled_from("+-"),
    st.text("019", min_size=1, max_size=4),
    st.integers(-2, 2) | st.sampled_from([-(10**9), -256, 255, 10**9]),
) | st.sampled_from([Decimal("Infinity"), Decimal("-Infinity"), Decimal("1." + "3" * 60)])
KEYS: list[tuple[Any, st.SearchStrategy[Any]]] = [
    (int, st.integers() | EDGES),
    (UUID, st.uuids()),
    (tuple[bool, float, Decimal], st.tuples(st.booleans(), FLOATS, DECIMALS)),
    (date, st.dates()),
    (datetime, st.datetimes(timezones=st.just(UTC))),
    (Priority, st.sampled_from(Priority)),
    (tuple[str, bytes, int], st.tuples(TEXTS, BYTES, EDGES)),
    (tuple[Seat, str], st.tuples(st.builds(Seat, TEXTS, EDGES), TEXTS)),
]


@pytest.mark.parametrize(("hint", "keys"), KEYS, ids=[str(hint) for hint, _ in KEYS])
@settings(max_examples=25, deadline=None, derandomize=True)
@given(st.data())
def test_keys_keep_their_order(hint: Any, keys: Any, data: st.DataObject) -> None:
    codec, drawn = KeyCodec(hint, "S.t"), data.draw(st.lists(keys, min_size=8, max_size=12))
    unpacked = [codec.unpack(b"t\0" + packed, 2) for packed in sorted(map(codec.pack, drawn))]
    assert repr([*map(codec.pack, unpacked)]) == repr([*map(codec.pack, sorted(drawn))])
    assert [(type(key), key) for key in unpacked] == [(type(key), key) for key in sorted(drawn)]


@settings(max_examples=100, deadline=None, derandomize=True)
@given(TEXTS, TEXTS)
def test_a_prefix_selects_exactly_its_keys(key: str, prefix: str) -> None:
    texts, pairs = KeyCodec(str, "S.t"), KeyCodec(tuple[str, int], "S.t")
    assert texts.pack(key).startswith(texts.pack_prefix(prefix)) == key.startswith(prefix)
    assert pairs.pack((key, 1)).startswith(pairs.pack_prefix(prefix)) == (key == prefix)


@pytest.mark.parametrize(("hint", "numbers"), [(float, FLOATS), (Decimal, DECIMALS)])
@settings(max_examples=40, deadline=None, derandomize=True)
@given(st.data())
def test_the_bytes_of_numbers_compare_like_the_numbers(
    hint: Any, numbers: Any, data: st.DataObject
) -> None:
    codec = KeyCodec(tuple[hint, bytes], "S.t")
    keys = data.draw(st.lists(st.tuples(numbers | EDGES, BYTES), min_size=8, max_size=12))
    with decimal.localcontext(decimal.Context(prec=1, Emax=1, Emin=-1, traps=[decimal.Rounded])):
        packed = [*map(codec.pack, keys)]
        assert [*map(codec.unpack, packed)] == keys
    assert [[a < b for a in packed] for b in packed] == [[a < b for a in keys] for b in keys]


@pytest.mark.parametrize(
    ("hint", "equal", "returned"),
    [
        (float, [0.0, -0.0, 0], "0.0"),
        (float, [2.0**60, 2**60], str(2.0**60)),
        (float, [2**60 + 1], str(2**60 + 1)),
        (Decimal, [Decimal("1.50"), Decimal("1.5")], "1.5"),
        (Decimal, [Decimal("1E+2"), Decimal("100.0"), 100], "100"),
        (Decimal, [Decimal("-0.00"), 0], "0"),
        (bool, [True], "True"),
    ],
)
def test_equal_numbers_are_one_key(hint: Any, equal: list[Any], returned: str) -> None:
    codec = KeyCodec(hint, "S.t")
    (packed,) = {*map(codec.pack, equal)}
    assert str(codec.unpack(packed)) == returned
    word = json.dumps(show_key(codec.layout, packed)).strip('"')
    assert parse_bound(codec.layout, [word]) == packed
    with pytest.raises(ConfigError, match="is not a"):
        parse_bound(codec.layout, ["x"])


def test_nan_is_no_key() -> None:
    for key in (math.nan, Decimal("NaN"), Decimal("-sNaN")):
        with pytest.raises(TypeError, match="NaN has no order"):
            KeyCodec(type(key), "S.t").pack(key)


@pytest.mark.parametrize("text", ["1.50", "0.0", "-100.00"])
def test_a_decimal_that_would_lose_zeros_is_not_stored(text: str) -> None:
    codec = KeyCodec(tuple[str, Decimal], "S.t")
    with pytest.raises(TypeError, match="call `normalize"):
        codec.check_stored(("a", Decimal(text)))
    for key in (Decimal(text).normalize(), Decimal(100), Decimal("Infinity"), 10):
        codec.check_stored(("a", key))


def test_equal_times_are_one_key() -> None:
    codec, noon = KeyCodec(datetime, "S.t"), datetime(2026, 1, 1, 12, tzinfo=UTC)
    assert codec.pack(noon.astimezone(ZoneInfo("Asia/Tokyo"))) == codec.pack(noon)


@pytest.mark.parametrize(
    ("hint", "key"),
    [(int, "1"), (int, True), (str, "\ud800"), (tuple[int, int], (1,)), (Priority, 2)],
)
def test_a_key_of_another_type_names_its_table(hint: Any, key: object) -> None:
    with pytest.raises(TypeError, match=r"S\.t: invalid key"):
        KeyCodec(hint, "S.t").pack(key)


def test_invalid_hints_prefixes_and_bytes() -> None:
    hints: list[Any] = [time, int | None, tuple[int, ...], complex]
    for hint in hints:
        with pytest.raises(ConfigError, match=r"S\.t has keys of the type"):
            KeyCodec(hint, "S.t")
    with pytest.raises(TypeError, match="Use `scan`"):
        KeyCodec(UUID, "S.t").pack_prefix("a")
    for data in (b"", b"\x82\1", b"\x80\0"):
        with pytest.raises(MalformedMessage):
            KeyCodec(int, "S.t").unpack(data)


def test_a_key_is_shown_and_parsed_without_its_class() -> None:
    codec = KeyCodec(tuple[Priority, date, bytes], "S.t")
    packed = codec.pack((Priority.LOW, date(2026, 1, 2), b"\1"))
    assert show_key(codec.layout, packed) == ["LOW", "2026-01-02", "01"]
    assert parse_bound(codec.layout, ["LOW", "2026-01-02", "01"]) == packed
    assert parse_bound(codec.layout, ["LOW"]) == codec.pack_prefix(Priority.LOW)
    with pytest.raises(ConfigError, match="is not a tuple"):
        parse_bound(codec.layout, ["10"])
