"""A value returns exactly as it was stored, or the call fails. Types and values are generated.

These tests use only `State` classes, so that they stay valid after a rewrite of the encoders.
They are deterministic. To search with other examples, and 100 times as many, run:

    ROUND_TRIP_FACTOR=100 pytest --timeout 0 addons/objects/tests/values/test_round_trips.py
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, date, datetime, timedelta
from typing import Any
from uuid import UUID

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from addons.objects.tests.support.values.generated import (
    BYTES,
    FORMS,
    INTEGERS,
    LEAVES,
    TEXTS,
    ZONES,
    Hint,
    Level,
    Shade,
    Source,
    describe,
    fixed_tuple,
    hints,
    leaf,
    named_tuple,
)
from addons.objects.tests.support.values.samples import Color
from raftify import ConfigError
from raftify.errors import UnsupportedCommand
from raftify_objects import State, Table, command, query

FACTOR = int(os.environ.get("ROUND_TRIP_FACTOR", "1"))


def examples(count: int) -> settings:
    return settings(
        max_examples=count * FACTOR,
        derandomize=FACTOR == 1,
        database=None,
        suppress_health_check=list(HealthCheck),
    )


def state_for(hint: Any, key: Any = int) -> Any:
    """Return an instance of a class that has `hint` in a table, a parameter and a result."""

    def put(self: Any, value: Any) -> None:
        self.table[1] = value

    def get(self: Any, key: int) -> Any:
        return self.table[key]

    def copy(self: Any) -> None:
        self.table[2] = self.table.pop(0)

    def writes_by_reading(self: Any) -> bool:
        self.table[2]
        return self._raftify_transaction.changes() is not None

    def flush(_self: Any) -> None:
        """A call stores the direct changes of the test, so that they are decoded again."""

    put.__annotations__["value"] = get.__annotations__["return"] = hint
    members = {
        "__annotations__": {"table": Table[key, hint]},
        "put": command(put),
        "get": query(get),
        "copy": command(copy),
        "writes_by_reading": command(writes_by_reading),
        "flush": command(flush),
    }
    return type("Generated", (State,), members)()


def check_record(state: Any, value: Any) -> None:
    """Check `value` as a record that is written a second time, and as a result."""
    expected = describe(value)
    state.table[0] = value
    state.copy()
    assert describe(state.table[2]) == expected
    assert not state.writes_by_reading()
    returned = state.get(2)
    assert describe(returned) == expected
    assert returned == value or "nan" in repr(expected).lower()
    assert describe(value) == expected


def check_argument(state: Any, hint: Hint, value: Any) -> None:
    expected = describe(value)
    try:
        state.put(value)
    except UnsupportedCommand:
        # pydantic refuses some values of its hints, such as Decimal("NaN").
        assert hint.has_validators
    else:
        assert describe(state.table[1]) == expected


def check_valid_values(hint: Hint, data: st.DataObject) -> None:
    state = state_for(hint.type)
    for _ in range(3):
        value = Source(data.draw).value(hint)
        check_record(state, value)
        check_argument(state, hint, value)


@pytest.mark.parametrize("hint", LEAVES, ids=repr)
@examples(4)
@given(st.data())
def test_each_type_without_parts_returns_exactly(hint: Hint, data: st.DataObject) -> None:
    check_valid_values(hint, data)


@pytest.mark.slow
@pytest.mark.parametrize("form", FORMS)
@examples(6)
@given(st.data())
def test_each_form_returns_exactly(form: str, data: st.DataObject) -> None:
    check_valid_values(data.draw(hints(form, depth=1)), data)


@pytest.mark.slow
@examples(30)
@given(hints("union"), st.data())
def test_a_union_returns_the_member_that_was_stored(hint: Hint, data: st.DataObject) -> None:
    check_valid_values(hint, data)


@pytest.mark.slow
@examples(20)
@given(hints(depth=3), st.data())
def test_nested_forms_return_exactly(hint: Hint, data: st.DataObject) -> None:
    check_valid_values(hint, data)


@pytest.mark.slow
@examples(40)
@given(hints(depth=1), st.data())
def test_a_similar_value_returns_exactly_or_is_refused(hint: Hint, data: st.DataObject) -> None:
    state = state_for(hint.type)
    for _ in range(3):
        try:
            value = Source(data.draw, lookalikes=True).value(hint)
        except TypeError:  # a list has replaced a key
            continue
        state.table[0] = value
        try:
            state.flush()
        except TypeError:
            state.table.clear()
        else:
            check_record(state, value)
        with suppress(ConfigError):
            check_argument(state, hint, value)


START = datetime(1970, 1, 1, tzinfo=UTC)
INSTANTS = st.builds(
    lambda unit, count: START + unit * count,
    st.sampled_from([timedelta(microseconds=1), timedelta(hours=1), timedelta(days=100_000)]),
    st.integers(-7, 7),
)
KEY_ITEMS = st.sampled_from(
    [
        leaf(int, INTEGERS),
        leaf(str, TEXTS),
        leaf(bytes, BYTES),
        leaf(UUID, st.uuids()),
        leaf(date, st.dates()),
        leaf(datetime, INSTANTS),
        leaf(Level, st.sampled_from(Level)),
        leaf(Color, st.sampled_from(Color)),
        leaf(Shade, st.sampled_from(Shade)),
    ]
)
KEYS = st.recursive(
    KEY_ITEMS,
    lambda items: (
        st.lists(items, min_size=1, max_size=3).map(fixed_tuple)
        | st.lists(items, min_size=1, max_size=3).map(lambda parts: named_tuple(parts, "Key"))
    ),
    max_leaves=4,
)


def in_any_zone(bound: Any, draw: Callable[[Any], Any]) -> Any:
    if isinstance(bound, tuple):
        return tuple(in_any_zone(item, draw) for item in bound)
    return bound.astimezone(draw(ZONES)) if isinstance(bound, datetime) else bound


@pytest.mark.slow
@examples(40)
@given(KEYS, st.data())
def test_a_table_has_the_order_of_sorted(key: Hint, data: st.DataObject) -> None:
    source = Source(data.draw)
    state = state_for(int, key.type)
    keys = [*dict.fromkeys(source.value(key) for _ in range(6))]
    state.table.update(dict.fromkeys(keys, 0))
    state.flush()
    table = state.table
    if "Shade" in key.text:  # a plain enum
        assert sorted(map(describe, table), key=repr) == sorted(map(describe, keys), key=repr)
        with pytest.raises(TypeError):
            table.first()
        return
    keys.sort()
    assert [*map(describe, table)] == [*map(describe, keys)]
    assert (table.first(), table.last()) == ((keys[0], 0), (keys[-1], 0))

    start, stop = (data.draw(st.sampled_from([None, source.value(key), *keys])) for _ in range(2))
    inside = [k for k in keys if (start is None or start <= k) and (stop is None or k < stop)]
    bounds = in_any_zone((start, stop), data.draw)
    assert [found for found, _ in table.scan(*bounds, reverse=True)] == inside[::-1]
    assert table.delete_range(*bounds) == len(inside)
    state.flush()
    assert [*table] == [each for each in keys if each not in inside]
