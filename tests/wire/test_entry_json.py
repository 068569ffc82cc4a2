"""The default encoding of log entries."""

from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any
from uuid import UUID, uuid4

import pytest

from raftify import AbstractLogEntry, ConfigError, Role


@dataclass
class Point:
    x: int = 0
    label: str | None = None


def release(*fields: Any, base: type = AbstractLogEntry) -> Any:
    return make_dataclass("Set", [("key", str), *fields], bases=(base,), slots=True)


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (bytes, b"\xff"),
        (set[str], {"b", "a", "c"}),
        (dict[int, str], {10: "a", 9: "b"}),
        (float, 1),
        (int, 2**63),
        (Role, Role.LEADER),
        (Decimal, Decimal("1.10")),
        (datetime, datetime(2020, 1, 2, 3, 4, 5, 6, UTC)),
        (tuple[int, str], (1, "\u00e4")),
        (dict[str, list[Point]], {"a": [Point(), Point(1, "b")]}),
    ],
)
def test_the_base_class_decodes_the_values_of_a_subclass(kind: type, value: object) -> None:
    class Command(AbstractLogEntry):
        pass

    entry = release(("value", kind), base=Command)("a", value)
    assert Command.decode(entry.encode()) == entry


def test_a_release_can_add_a_field_with_the_default_none() -> None:
    old, new = release(), release(("ttl", int | None, None))
    assert new("a").encode() == old("a").encode() == b'{"Set":{"key":"a"}}'
    assert new.decode(b'{ "Set": {"key": "a"} }') == new("a")
    with pytest.raises(ValueError, match="other fields"):
        old.decode(new("a", 5).encode())


@pytest.mark.parametrize("added", [("id", UUID, field(default_factory=uuid4)), ("ttl", int, 5)])
def test_no_member_invents_a_missing_value(added: object) -> None:
    with pytest.raises(ValueError, match="other fields"):
        release(added).decode(release()("a").encode())


@pytest.mark.parametrize("data", [b"", b"hello", b"{}", b'{"Get":{}}', b'{"Set":{"key":1}}'])
def test_other_data_is_refused(data: bytes) -> None:
    with pytest.raises(ValueError, match=r"Set|Class"):
        release().decode(data)


@pytest.mark.parametrize("entry", [AbstractLogEntry(), release()(print), release()(float("nan"))])
def test_an_entry_without_a_json_form_is_refused(entry: AbstractLogEntry) -> None:
    with pytest.raises(ConfigError):
        entry.encode()


class Corner(Point):
    pass


@pytest.mark.parametrize(
    ("kind", "value"),
    [(list[Any], [b"\xff"]), (dict, {1: 2}), (str, b"hi"), (Point, Corner()), (Any, float("inf"))],
)
def test_a_value_that_would_change_is_refused(kind: type, value: object) -> None:
    with pytest.raises(ConfigError, match="`value`"):
        release(("value", kind))("a", value).encode()


def test_the_limit_for_nesting_does_not_depend_on_the_stack() -> None:
    with pytest.raises(ValueError, match="nested"):
        release(("v", Any)).decode(b'{"Set":{"key":"a","v":%b}}' % (b"[" * 70 + b"]" * 70))


def test_two_classes_with_one_name_are_not_confused() -> None:
    class Command(AbstractLogEntry):
        pass

    one, other = release(base=Command), release(base=Command)
    other.__qualname__ = "Orders.Set"
    with pytest.raises(ValueError, match="same name"):
        Command.decode(one("a").encode())
