"""The shortcuts in the generated functions, and the copies for validators, change no rule."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, datetime
from decimal import Decimal
from typing import Annotated, Any, TypedDict

import pydantic
import pytest
from msgspec.msgpack import Ext

from addons.objects.tests.support.values.generated import describe
from raftify.errors import MalformedMessage
from raftify.errors.tracebacks import place_of
from raftify_objects import StoredAs
from raftify_objects.values.codec import Codec, unpack
from raftify_objects.values.forms.basic import MAX_DEPTH, Mismatch, pack
from raftify_objects.values.forms.classes import Purpose
from raftify_objects.values.forms.generated import field_writer
from raftify_objects.values.limits import is_within_limits

HINTS = [int, float, str | None, int | bool, Any, Decimal, datetime, list[int], list[str | None]]
SCALARS = [
    None,
    True,
    1,
    2**64,
    -(2**63) - 1,
    1.5,
    "a",
    b"a",
    Decimal(1),
    datetime(1, 1, 1, tzinfo=UTC),
]
VALUES = [*SCALARS, [], (1,), *([each] for each in SCALARS)]
DAMAGED = [Ext(2, b"x"), Ext(6, b"\0"), Ext(6, bytes(12)), Ext(6, bytes(12) + b"u"), Ext(1, b"\1")]


def outcome(convert: Any, item: object, depth: int) -> Any:
    try:
        return describe(convert(item, depth))
    except Mismatch as error:
        return error.at("").removeprefix(".item")


@pytest.mark.parametrize("depth", [0, MAX_DEPTH - 1])
@pytest.mark.parametrize("hint", HINTS, ids=str)
def test_a_field_is_converted_and_refused_as_by_its_form(hint: Any, depth: int) -> None:
    kind = make_dataclass("Holder", [("item", hint)])
    holder = Codec(kind, "holder").form
    form = Codec(hint, "item").form

    def write(item: object, depth: int) -> Any:
        return holder.write(kind(item), depth)["item"]

    def read(item: object, depth: int) -> Any:
        return holder.read({"item": item}, depth).item

    for value in VALUES:
        expected = outcome(lambda item, level: pack(form.write(item, level)), value, depth + 1)
        assert outcome(lambda item, level: pack(write(item, level)), value, depth) == expected
    for plain in [*DAMAGED, *(unpack(Codec(Any, "any").encode(value)) for value in VALUES)]:
        assert outcome(read, plain, depth) == outcome(form.read, plain, depth + 1)


def test_the_name_of_a_field_is_never_part_of_the_source() -> None:
    name = "\"]; 1 / 0  # {n} {0}'"
    fields = {name: int, "plain": Annotated[str, StoredAs("depth")]}
    codec = Codec(TypedDict("Odd", fields), "odd")  # type: ignore[operator]
    value = {name: 1, "plain": "a"}
    assert codec.decode(codec.encode(value)) == value
    with pytest.raises(MalformedMessage) as caught:
        codec.decode(pack({name: "text", "depth": "a"}))
    assert f"odd.{name}: expected int" in str(caught.value)


def test_a_generated_function_is_not_the_place_of_an_error() -> None:
    write = field_writer([("a", "a", Codec(int, "a").form)], {"b": None}.__getitem__)
    with pytest.raises(KeyError) as caught:
        write({}, 0)
    assert caught.tb.tb_next is not None
    assert place_of(caught.value.with_traceback(caught.tb.tb_next)) == ""


@dataclass
class Line:
    amounts: list[Annotated[int, pydantic.Field(ge=0)]] = field(default_factory=list)


class Note(pydantic.BaseModel):
    words: list[str] = []
    at: datetime = datetime(2030, 1, 1, tzinfo=UTC)


class Invoice(pydantic.BaseModel):
    first: Line
    lines: dict[str, list[Line]]
    note: Note | None
    anything: Any

    @pydantic.model_validator(mode="after")
    def spoil(self) -> Invoice:
        assert self.note is not None
        assert self.note.model_fields_set == {"words"}
        self.first.amounts.append(9)
        self.lines["a"][0].amounts.append(9)
        self.lines["a"].clear()
        self.note.words.append("spoiled")
        self.note.at = datetime(1, 1, 1, tzinfo=UTC)
        self.anything[0][0].add(9)
        return self


def invoice(first: int = 1, other: int = 2) -> Invoice:
    lines = {"a": [Line([other])]}
    note = Note(words=["a"])
    return Invoice.model_construct(first=Line([first]), lines=lines, note=note, anything=[({1},)])


def test_a_validator_cannot_change_any_part_of_an_argument() -> None:
    codec = Codec(Invoice, "invoice", Purpose.ARGUMENT)
    assert describe(codec.decode(codec.encode(invoice()))) == describe(invoice())


def test_the_check_of_a_record_finds_the_limits_in_its_parts() -> None:
    form = Codec(Invoice, "invoice").limited_form
    assert form is not None
    assert is_within_limits(form, invoice())
    assert not is_within_limits(form, invoice(first=-1))
    assert not is_within_limits(form, invoice(other=-1))


class Labelled(pydantic.BaseModel, extra="allow"):
    name: str = ""


def test_the_copy_for_validators_keeps_extra_values_and_the_length_of_a_deque() -> None:
    labelled = Labelled.model_validate({"colors": ["red"]})
    copied = Codec(Labelled, "labelled").form.copy(labelled)
    assert copied == labelled
    copied.colors.clear()
    assert labelled.model_extra == {"colors": ["red"]}
    assert Codec(deque[int], "recent").form.copy(deque([1], maxlen=2)).maxlen == 2


def test_a_field_that_an_old_record_lacks_is_unset() -> None:
    note = Codec(Note, "note").decode(pack({"words": ["a"]}))
    assert note.model_fields_set == {"words"}


def test_the_decoder_and_the_encoder_allow_a_list_at_the_same_levels() -> None:
    form = Codec(list[str], "words").form
    for convert in (form.write, form.read):
        assert convert(["a"], MAX_DEPTH - 1) == ["a"]
        with pytest.raises(Mismatch, match="levels"):
            convert(["a"], MAX_DEPTH)
