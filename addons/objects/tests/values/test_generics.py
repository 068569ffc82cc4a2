"""Generic base classes and recursive aliases."""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass
from types import ModuleType
from typing import Any, Generic, NamedTuple, Self, TypeAlias, TypeVar, Union

import pydantic
import pytest
from typing_extensions import TypeAliasType, TypedDict

from addons.objects.tests.support.values.samples import Account, Box, Page
from addons.objects.tests.values.calls import call, method, taking
from raftify.errors import ConfigError
from raftify_objects import State, Table, command, query
from raftify_objects.state.definition import definition_of
from raftify_objects.values.codec import Codec

T = TypeVar("T")
K = TypeVar("K", bound=str)
V = TypeVar("V")


@dataclass
class Named(Page[int], Generic[T]):
    """Its `T` is not the `T` of `Page`."""

    name: T
    next: Self | None = None


@dataclass
class Boxed(Generic[V]):
    boxes: list[Box[V]]


Owner = TypeVar("Owner", bound="Account")


@dataclass
class Owned(Generic[Owner]):
    owner: Owner


@dataclass
class Folder(Page["Folder"]):
    pass


@pydantic.dataclasses.dataclass
class CheckedPage(Page[Account], Generic[T]):
    name: T


class Branch(pydantic.BaseModel, Generic[T]):
    value: T
    children: list[Branch[T]] = []


class Place(NamedTuple, Generic[K]):
    name: K


class Row(TypedDict, Generic[T]):
    value: T


class NamedRow(Row[Account], Generic[T]):
    name: T


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (Named[str], Named([1], "a", Named([2], "b"))),
        (Boxed[Account], Boxed([Box[Account](content=Account(1))])),
        (Box[Account], Box(content=Account(1))),
        (Branch[int], Branch[int].model_validate({"value": 1, "children": [{"value": 2}]})),
        (Folder, Folder([Folder([])])),
        (CheckedPage[str], CheckedPage([Account(1)], "a")),
        (NamedRow[str], {"value": Account(1), "name": "a"}),
    ],
)
def test_a_field_has_the_types_of_the_class_that_declares_it(hint: Any, value: Any) -> None:
    codec = Codec(hint, "S.t")
    assert codec.decode(codec.encode(value)) == value
    assert call(taking(hint), taking(hint), value) == value


class Repository(State, Generic[K, T]):
    items: Table[K, T]
    places: Table[Place[K], int]
    last: T | None = None

    @command
    def put(self, key: K, item: T) -> None:
        self.items[key] = item
        self.places[Place(key)] = 1
        self.last = deepcopy(item)

    @query
    def page(self) -> Box[list[T]]:
        return Box(content=[*self.items.values()])


class Labels(Generic[T], Repository[str, Account]):  # noqa: PYI059 - `State` then runs first
    label: T | None = None


class Accounts(Labels[int]):
    pass


def test_a_state_class_can_have_generic_bases() -> None:
    accounts = Accounts()
    accounts.put("a", Account(1))
    accounts.label = 1
    assert accounts.page().content == [Account(1)]
    assert (accounts.last, accounts.label) == (Account(1), 1)
    with pytest.raises(ConfigError, match="expected Account, not int"):
        accounts.put("a", 1)  # type: ignore[arg-type] # the test


def test_a_generic_state_class_needs_a_subclass() -> None:
    for kind in Labels, Labels[int]:
        for use in kind, lambda kind=kind: definition_of(kind):
            with pytest.raises(ConfigError, match=r"class Users\(Labels\[User\]\)"):
                use()


Inner = Union[dict[str, "Inner"], list["Inner"], str, int, float, bool, None]  # noqa: UP007 - a usual spelling
Whole: TypeAlias = "Mapping[str, Whole] | Sequence[Whole] | str | int | float | bool | None"
Explicit = TypeAliasType("Explicit", "dict[str, Explicit] | list[Explicit] | str | float | None")
Nest = TypeAliasType("Nest", Union[T, list["Nest[T]"]], type_params=(T,))  # type: ignore[misc] # noqa: UP007 - a string
DOCUMENT = {"a": [1, 2.5, None, {"b": [[{"c": ["d"]}]]}]}


@dataclass
class Documents:
    inner: Inner
    whole: Whole
    explicit: Explicit
    of_pydantic: pydantic.JsonValue
    repeated: Explicit | list[Explicit]
    nest: Nest[Account]


class Archive(State):
    documents: Table[str, Inner]

    @command
    def put(self, document: Inner) -> Whole:
        self.documents["a"] = document
        return self.documents["a"]


def test_the_usual_aliases_for_json() -> None:
    document: Any = DOCUMENT
    value = Documents(document, document, document, document, [document], [[[Account(1)]]])
    codec = Codec(Documents, "S.t")
    assert repr(codec.decode(codec.encode(value))) == repr(value)
    assert Archive().put(document) == document
    with pytest.raises(ConfigError, match=r"\[0\]\[0\]\[0\]\[0\]` .* not bytes"):
        Archive().put([[[[b""]]]])  # type: ignore[list-item] # the test


NEW_SYNTAX = """
from dataclasses import dataclass
from raftify_objects import State, Table, command

type Json = dict[str, Json] | list[Json] | str | int | float | bool | None
type Later = list[User]

@dataclass
class Entry[T]:
    value: T

class Repository[K, T](State):
    items: Table[K, Entry[T]]

    @command
    def put(self, key: K, value: T) -> T:
        self.items[key] = Entry(value)
        return self.items[key].value

class Documents(Repository[int, Json]): ...
class Users(Repository[str, Later]): ...

@dataclass
class User(Entry[int]): ...
"""


@pytest.mark.skipif(sys.version_info < (3, 12), reason="needs the syntax for type parameters")
@pytest.mark.parametrize("start", ["", "from __future__ import annotations"])
def test_the_syntax_for_type_parameters(start: str, monkeypatch: pytest.MonkeyPatch) -> None:
    module = ModuleType("new_syntax")
    monkeypatch.setitem(sys.modules, module.__name__, module)
    exec(compile(start + NEW_SYNTAX, "new_syntax", "exec", dont_inherit=True), vars(module))
    assert module.Documents().put(1, DOCUMENT) == DOCUMENT
    assert module.Users().put("a", [module.User(1)]) == [module.User(1)]
    with pytest.raises(ConfigError, match="expected int, not str"):
        module.Users().put("a", [module.User("1")])


def test_the_bound_of_a_type_variable_can_be_a_string() -> None:
    assert call(taking(Owned), taking(Owned), Owned(Account(1))) == Owned(Account(1))


Numbers: TypeAlias = "int | list[Numbers]"


def test_an_alias_in_quotes_needs_optional_instead_of_the_operator() -> None:
    def pay(self: object, value: Numbers | None) -> None: ...

    with pytest.raises(ConfigError, match=r"Optional\[Alias\]"):
        method(pay)


def test_tuples_of_different_lengths_can_be_in_one_union() -> None:
    codec = Codec(tuple[int, int] | tuple[int, int, int] | list[int], "Map.point")
    for point in (1, 2), (1, 2, 3), [1, 2]:
        assert codec.decode(codec.encode(point)) == point
