"""The JSON of generated values returns as the same value, and is the JSON of pydantic.

The tests are deterministic. To search with other examples, and 100 times as many, run:

    ROUND_TRIP_FACTOR=100 pytest --timeout 0 tests/objects/values/test_json_round_trips.py
"""

from __future__ import annotations

import json
import os
import warnings
from contextlib import suppress
from typing import Any

import pydantic
import pytest
from hypothesis import HealthCheck, assume, given, settings
from hypothesis import strategies as st

from raftify import ConfigError, UnsupportedCommand
from raftify.objects.values.codec import Codec
from raftify.objects.values.json.calls import MethodJson
from raftify.objects.values.json.records import FieldJson
from raftify.objects.values.keys import FieldLayout
from raftify.objects.values.methods import split_call
from tests.objects.values.calls import taking
from tests.support.values.generated import LEAVES, Hint, Source, hints

pytestmark = pytest.mark.slow

FACTOR = int(os.environ.get("ROUND_TRIP_FACTOR", "1"))
EXAMPLES = settings(
    max_examples=100 * FACTOR,
    derandomize=FACTOR == 1,
    database=None,
    deadline=None,
    suppress_health_check=list(HealthCheck),
)
HINTS = hints(depth=1) | hints("union", depth=1) | st.sampled_from(LEAVES)


def codec_of(hint: Hint) -> Codec:
    try:
        return Codec(hint.type, "Shop.field")
    except ConfigError:  # two members of a union have the same stored name
        assume(False)
        raise


@EXAMPLES
@given(HINTS, st.data())
def test_each_record_is_shown_and_returns(hint: Hint, data: st.DataObject) -> None:
    codec = codec_of(hint)
    value = Source(data.draw).value(hint)
    record = codec.encode(value)
    field = FieldJson("field", FieldLayout(None, codec.layouts))
    text = json.dumps(field.show_value(record), allow_nan=False)
    assert '"unknown"' not in text
    assert field.parse_value(text, record) == record
    if "*****" not in text:
        parsed = field.parse_value(text)
        assert _sorted(field.show_value(parsed)) == _sorted(json.loads(text))
        assert codec.decode(parsed) == value or "nan" in text.lower()


@EXAMPLES
@given(HINTS, st.data())
def test_a_result_has_the_json_of_pydantic(hint: Hint, data: st.DataObject) -> None:
    codec_of(hint)
    value = Source(data.draw).value(hint)
    method = taking(hint.type)
    converter = MethodJson(method)
    try:
        text = converter.show_result(value)
    except TypeError as error:
        if "has no JSON form" not in str(error):
            raise
        return
    call = converter.encode_call(f'{{"value": {text}}}')
    try:
        (returned,), _ = method.decode_arguments(split_call(call)[1])
    except UnsupportedCommand:
        if not hint.has_validators:
            raise
        return
    if not hint.has_validators:  # they convert some values, such as 1 to 1.0
        assert _sorted(json.loads(converter.show_result(returned))) == _sorted(json.loads(text))
    with warnings.catch_warnings(action="error"):
        try:
            adapter = pydantic.TypeAdapter(hint.type)
            expected = adapter.dump_json(value)
        # It has no schema for `bytearray`, and warns about an `int` in `float | bool`.
        except (pydantic.PydanticUserError, ValueError, UserWarning):
            return
    if "Union" in hint.text and "Decimal" in hint.text:
        return  # `int | Decimal` is one form, whose JSON is always a string
    assert _sorted(json.loads(text)) == _sorted(json.loads(expected))
    # pydantic selects the member of a union by other rules, and cannot read each of its own texts.
    if "Union" not in hint.text and "NaN" not in text:
        with suppress(pydantic.ValidationError):
            assert returned == adapter.validate_json(text)


def _sorted(value: Any) -> Any:
    """Return JSON without the order of its arrays, because that of a set has no meaning."""
    if isinstance(value, dict):
        return {key: _sorted(value[key]) for key in sorted(value)}
    return sorted(map(_sorted, value), key=repr) if isinstance(value, list) else value
