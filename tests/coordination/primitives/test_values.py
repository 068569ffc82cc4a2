"""A map or a queue refuses a value whose fields its declared type would drop or change."""

from __future__ import annotations

import re
from contextlib import nullcontext
from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from enum import Enum
from typing import Any, TypedDict
from uuid import UUID

import pytest

from raftify.coordination.primitives.maps import JsonCodec
from raftify.errors import ConfigError


@dataclass(frozen=True)
class Task:
    retries: int = 0


@dataclass(frozen=True)
class Mail(Task):
    to: str = ""


@dataclass
class Price:
    cents: int

    def __post_init__(self) -> None:
        self.cents *= 100


class Point(TypedDict):
    x: int


class Color(Enum):
    RED = "red"
    BLUE = "blue"


@pytest.mark.parametrize(
    ("kind", "value"),
    [(Task, Mail(1, "ann")), (Task, {"retires": 5}), (Point, {"x": 1, "y": 2}), (Price, Price(2))],
)
def test_a_value_that_would_change_is_refused(kind: Any, value: object) -> None:
    with pytest.raises(ConfigError, match="other fields or values"):
        JsonCodec(kind).encode(value)


@dataclass
class Message:
    content: Any


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (dict[str, Any], {"at": datetime(2030, 1, 1, tzinfo=UTC)}),
        (list[Message], [Message(Decimal("1.50"))]),
        (Any, {1: "a"}),
        (Any, {"a"}),
        (Any, (Task(), Color.RED)),
        (str, UUID(int=1)),
    ],
)
def test_a_value_that_would_lose_its_type_is_refused(kind: Any, value: object) -> None:
    with pytest.raises(ConfigError, match="would return as"):
        JsonCodec(kind).encode(value)


def test_a_tuple_can_return_as_a_list() -> None:
    assert JsonCodec(Message).encode(Message({"a": (1, (2,))})) == b'{"content":{"a":[1,[2]]}}'


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (float, 1),
        (Decimal, 0),
        (dict[int, str], {10: "a", 2: "b"}),
        (dict[UUID, date], {UUID(int=1): date(2030, 1, 1)}),
        (set[int], {8, 0, 16}),
        (set[Color], {*Color}),
        (set[str | None], {"a", None}),
        (frozenset[Task], frozenset({Task(1), Task(2)})),
        (
            tuple[Decimal, datetime, bytes],
            (Decimal("1.50"), datetime(2030, 1, 1, tzinfo=UTC), b"a"),
        ),
    ],
)
def test_other_values_return(kind: Any, value: object) -> None:
    codec = JsonCodec(kind)
    assert codec.decode(codec.encode(value), b"key") == value


@pytest.mark.parametrize(
    ("kind", "data", "unknown"),
    [
        (Task, b'{"retries": 1, "to": "ann"}', "to"),
        (dict[str, list[Task]], b'{"a": [{}, {"to": null}]}', "a[].to"),
        (tuple[Mail, Task], b'[{"to": "ann"}, {"to": "bob"}]', "[].to"),
        (Mail, b'{"retries": 1}', ""),
        (frozenset[Task], b'[{"retries": 2}, {"retries": 1}, {}]', ""),
        (Any, b'{"to": [1.0, {"a": 2}]}', ""),
    ],
)
def test_only_a_field_that_the_type_lacks_prevents_an_update(
    kind: Any, data: bytes, unknown: str
) -> None:
    codec = JsonCodec(kind)
    refusal = pytest.raises(ConfigError, match=re.escape(f"has `{unknown}`"))
    with refusal if unknown else nullcontext():
        codec.check_complete(codec.decode(data, b"key"), data, b"key")
