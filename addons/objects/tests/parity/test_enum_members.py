"""A member of a `StrEnum` or an `IntEnum` is valid where its value is, and returns as that."""

from __future__ import annotations

from dataclasses import dataclass
from decimal import Decimal
from enum import Enum, StrEnum
from http import HTTPStatus
from typing import Annotated, Any, Literal

import pytest
from pydantic import Field

from raftify import ConfigError
from raftify_objects import Index, State, Table, command, index, query
from raftify_objects.values.codec import Codec
from raftify_objects.values.keys import KeyCodec


class Size(StrEnum):
    SMALL = "s"
    LARGE = "l"


class Mixed(str, Enum):  # noqa: UP042 - its `str` is "Mixed.SMALL", and not the value
    SMALL = "s"


class Plain(Enum):
    SMALL = "s"


KEYS: list[tuple[Any, Any, Any]] = [
    (str, Size.SMALL, "s"),
    (str, Mixed.SMALL, "s"),
    (int, HTTPStatus.OK, 200),
    (float, HTTPStatus.OK, 200),
    (Decimal, HTTPStatus.OK, 200),
    (Literal["s"], Mixed.SMALL, "s"),
    (tuple[str, int], (Size.SMALL, HTTPStatus.OK), ("s", 200)),
]
VALUES: list[tuple[Any, Any, Any]] = [
    *KEYS,
    (str | None, Size.SMALL, "s"),
    (str | Size, Size.SMALL, Size.SMALL),
    (set[str], {Size.SMALL}, {"s"}),
    (dict[str, Any], {Size.SMALL: [HTTPStatus.OK]}, {"s": [200]}),
]


@pytest.mark.parametrize(("hint", "given", "returned"), VALUES)
def test_the_hint_decides_the_type_that_returns(hint: Any, given: Any, returned: Any) -> None:
    codec = Codec(hint, "S.t")
    assert codec.encode(given) == codec.encode(returned)
    assert repr(codec.decode(codec.encode(given))) == repr(returned)


@pytest.mark.parametrize(("hint", "given", "plain"), KEYS)
def test_a_member_and_its_value_are_one_key(hint: Any, given: Any, plain: Any) -> None:
    codec = KeyCodec(hint, "S.t")
    assert codec.pack(given) == codec.pack(plain)
    codec.check_stored(given)


@pytest.mark.parametrize(
    ("hint", "given"),
    [(str, Plain.SMALL), (str, HTTPStatus.OK), (bool, HTTPStatus.OK), (Size, Mixed.SMALL)],
)
def test_a_member_of_another_type_is_refused(hint: Any, given: Any) -> None:
    for encode in Codec(hint, "S.t").encode, KeyCodec(hint, "S.t").pack:
        with pytest.raises(TypeError, match=type(given).__name__):
            encode(given)


@dataclass
class Shirt:
    size: Annotated[str, Field(pattern="^[sl]$")] = Mixed.SMALL
    note: Any = Size.LARGE


class Shop(State):
    last: str = Size.LARGE
    shirts: Table[str, Shirt]
    notes: Table[int, Any]
    by_size: Index[str, str, Shirt] = index("shirts", lambda shirt: shirt.size)

    @command
    def add(self, name: str, code: Annotated[int, Field(lt=300)] = HTTPStatus.OK) -> str:
        self.shirts[name] = Shirt()
        self.shirts[Size.LARGE] = Shirt()
        self.notes[code] = Size.SMALL
        self.notes[0] = Size.SMALL
        self.last = Size.SMALL
        return self.last

    @query
    def small(self) -> list[str]:
        return [name for name, _ in self.by_size[Size.SMALL]]


def test_members_work_in_arguments_fields_keys_indexes_and_results() -> None:
    shop = Shop()
    assert repr([shop.last, shop.add(Size.SMALL), shop.last]) == "['l', 's', 's']"
    assert repr(shop.shirts[Size.SMALL]) == "Shirt(size='s', note='l')"
    assert repr(dict(shop.notes)) == "{0: 's', 200: 's'}"
    assert shop.small() == ["l", "s"]
    with pytest.raises(ConfigError, match="lt=300"):
        shop.add("a", HTTPStatus.NOT_FOUND)
