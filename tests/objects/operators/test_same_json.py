"""A record, a key and an export have the JSON of a call, also after a change of the release."""

import json
import sqlite3
from contextlib import closing
from dataclasses import make_dataclass
from enum import Enum, Flag, IntEnum
from typing import Annotated, Any, NamedTuple

import pydantic
import pytest
from pydantic import Base64Bytes, Base64Str, RootModel, SecretStr

from raftify import ConfigError, State, Table
from raftify.cli.export.cells import cell_of, sql_type
from raftify.objects.state.definition import definition_of
from raftify.objects.upgrades.plan import Plan
from raftify.objects.values.codec import Codec, unpack
from raftify.objects.values.forms.classes import Purpose
from raftify.objects.values.json.display import show_value
from raftify.objects.values.json.model import type_of_form
from raftify.objects.values.json.reader import JsonReader
from raftify.objects.values.json.records import FieldJson, KeyJson
from raftify.objects.values.keys import FieldLayout, KeyCodec


class Swapped(Enum):
    A = "B"
    B = "A"


class Rank(IntEnum):
    LOW = 9
    HIGH = 10


class Ratio(Enum):
    HALF = 0.5
    ALL = "all"


class Access(Flag):
    READ = 1
    WRITE = 2
    HUGE = 1 << 70


class Pair(NamedTuple):
    z: int
    a: str


class Reversed(pydantic.EncoderProtocol):
    @classmethod
    def decode(cls, data: bytes) -> bytes:
        return data[::-1]

    @classmethod
    def encode(cls, value: bytes) -> bytes:
        return value[::-1]

    @classmethod
    def get_json_format(cls) -> str:
        return "base64"


Counts = RootModel[dict[str, int]]
Custom = Annotated[bytes, pydantic.EncodedBytes(encoder=Reversed)]


def field_of(codec: Codec) -> FieldJson:
    return FieldJson("field", FieldLayout(None, codec.layouts))


@pytest.mark.parametrize(
    ("hint", "value", "shown"),
    [
        (Swapped, Swapped.A, "B"),
        (dict[Rank, Ratio], {Rank.LOW: Ratio.HALF}, {"9": 0.5}),
        (Access, Access.READ | Access.HUGE, 1 + (1 << 70)),
        (Access, Access(0), 0),
        (Pair, Pair(1, "x"), [1, "x"]),
        (Counts, Counts({"root": 1}), {"root": 1}),
        (tuple[Base64Bytes, bytes], (b"abcd", b"abcd"), ["YWJjZA==", "abcd"]),
        (Base64Str, "abcd", "YWJjZA=="),
        (Custom, b"ab", {"$raftify": "hex", "value": "6162"}),
    ],
)
def test_a_record_has_the_json_of_a_call(hint: Any, value: Any, shown: Any) -> None:
    codec = Codec(hint, "S.field")
    record = codec.encode(value)
    assert field_of(codec).show_value(record) == shown
    assert unpack(field_of(codec).parse_value(json.dumps(shown))) == unpack(record)
    argument = type_of_form(Codec(hint, "S.call", Purpose.ARGUMENT).form)
    assert JsonReader().read(argument, shown) == unpack(record)


@pytest.mark.parametrize(
    ("hint", "key", "shown"),
    [
        (Swapped, Swapped.A, "B"),
        (Rank, Rank.LOW, 9),
        (Ratio, Ratio.HALF, 0.5),
        (Ratio, Ratio.ALL, "all"),
        (Base64Bytes, b"abcd", "YWJjZA=="),
    ],
)
def test_a_key_has_the_json_of_a_call(hint: Any, key: Any, shown: Any) -> None:
    codec = KeyCodec(hint, "S.t")
    keys = KeyJson("t", codec.layout)
    assert keys.show(codec.pack(key)) == shown
    assert keys.parse(json.dumps(shown)) == keys.parse_words([str(shown)]) == codec.pack(key)


def test_a_name_without_its_type_has_a_mark() -> None:
    codec = Codec(Swapped, "S.field")
    shown = show_value(codec.encode(Swapped.A))
    assert shown == {"$raftify": "name", "value": "A"}
    assert codec.decode(field_of(codec).parse_value(json.dumps(shown))) is Swapped.A


def test_an_edit_keeps_the_secrets_in_a_named_tuple_and_a_root_model() -> None:
    class Login(NamedTuple):
        password: SecretStr
        tries: int = 0

    logins = RootModel[dict[str, Login]]
    codec = Codec(logins, "S.field")
    old = codec.encode(logins({"ann": Login(SecretStr("a"), 1)}))
    new = field_of(codec).parse_value('{"ann": ["**********", 2]}', old)
    assert codec.decode(new).root == {"ann": Login(SecretStr("a"), 2)}
    with pytest.raises(ConfigError, match="tries: the field is omitted"):
        field_of(codec).parse_value('{"ann": ["**********"]}', old)


@pytest.mark.parametrize(
    ("hint", "values"),
    [(Rank, [Rank.LOW, Rank.HIGH]), (RootModel[int], [RootModel[int](9), RootModel[int](10)])],
)
def test_sql_sorts_numbers_as_numbers(hint: Any, values: list[Any]) -> None:
    codec = Codec(hint, "S.field")
    json_type = field_of(codec).type
    with closing(sqlite3.connect(":memory:")) as database:
        database.execute(f"CREATE TABLE t (value {sql_type(json_type)})")
        for value in values:
            cell = cell_of(json_type, unpack(codec.encode(value)))
            database.execute("INSERT INTO t VALUES (?)", [cell.value])
        assert database.execute("SELECT value FROM t ORDER BY value").fetchall() == [(9,), (10,)]


def release(*, is_new: bool, has_note: bool = False) -> Any:
    """Return the definition of a release. `is_new` changes only the JSON of its types."""
    step: Any = Enum("step", {"OPEN": 2.5 if is_new else 1.5})
    items = [("x", int), ("y", int)]
    spot = NamedTuple("spot", items[::-1] if is_new else items)  # type: ignore[misc]
    fields: list[Any] = [("step", step), ("spot", spot), ("raw", bytes)]
    fields.append(("data", bytes if is_new else Base64Bytes))
    if has_note:
        fields.append(("note", str, ""))
    hints = {"t": Table[step, make_dataclass("Row", fields)]}  # type: ignore[misc]
    return definition_of(type("Rows", (State,), {"__annotations__": hints}))


def described(layout: FieldLayout) -> tuple[str, str]:
    field = FieldJson("t", layout)
    encoded = [name for name, each in field.type.fields.items() if each.type.is_encoded]
    return field.describe().replace("note: str, ", ""), "".join(encoded)


@pytest.mark.parametrize("is_new", [False, True])
@pytest.mark.parametrize("is_rollback", [False, True])
def test_the_stored_shape_gets_the_json_of_the_active_release(
    is_new: bool, is_rollback: bool
) -> None:
    stored = release(is_new=not is_new, has_note=is_rollback).shape
    active = release(is_new=is_new)
    plan = Plan(active, stored.encode())
    assert not plan.is_active
    assert (plan.problems, plan.passes) == ([], [])
    assert described(plan.fields["t"]) == described(active.shape.fields["t"])
    assert described(plan.fields["t"]) != described(stored.fields["t"])
    assert ("note" in FieldJson("t", plan.fields["t"]).describe()) == is_rollback
