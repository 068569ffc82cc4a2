"""The notes of a state of dataclasses, and the copy of the result of a read."""

import heapq
import threading
from collections import Counter, OrderedDict, deque
from copy import deepcopy
from dataclasses import dataclass, field
from decimal import Decimal
from enum import Enum, StrEnum
from typing import Any, NamedTuple

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftify import ConfigError, DataclassStateMachine


@dataclass
class Account:
    cents: int = 100
    history: list[int] = field(default_factory=list)


@dataclass(slots=True)
class Order:
    owner: str
    item: str
    status: str = "new"


@dataclass
class Pay:
    order: int
    user: str
    item: str


@dataclass
class Shop(DataclassStateMachine):
    accounts: dict[str, Account]
    orders: dict[int, Order]
    rows: list[Order]
    stock: Counter[str]
    carts: dict[tuple[str, str], int]
    vacant: set[str]
    heap: list[int]
    queue: deque[int]
    next_id: int = 1

    def apply(self, entry):
        raise NotImplementedError


def shop(size):
    names = [f"u{i}" for i in range(size)]
    return Shop(
        accounts={name: Account() for name in names},
        orders={i: Order(names[(i + 7) % size], names[(i + 9) % size]) for i in range(size)},
        rows=[Order("", "") for _ in names],
        stock=Counter(dict.fromkeys(names, 5)),
        carts={(name, name): 1 for name in names},
        vacant=set(names),
        heap=list(range(size)),
        queue=deque(range(size)),
    )


#: Each statement with the field that it changes. `s` is the state, and `e` is the entry.
FOUND = {
    "s.accounts[e.user].cents -= 30": "accounts",
    "s.accounts[e.user].history.append(1)": "accounts",
    "s.accounts.setdefault('new', Account())": "accounts",
    "del s.accounts[e.user]": "accounts",
    "s.next_id += 1": "next_id",
    "s.orders[e.order].status = 'paid'": "orders",
    "s.rows[e.order].status = 'paid'": "rows",
    "s.accounts[s.orders[e.order].owner].cents -= 30": "accounts",
    "s.stock[s.orders[e.order].item] -= 1": "stock",
    "s.carts[e.user, e.item] = 1": "carts",
    "s.vacant.remove(e.item)": "vacant",
    "heapq.heapreplace(s.heap, 10**9)": "heap",
    "s.queue.rotate()": "queue",
    "s.orders[next(iter(s.orders))].status = 'taken'": "orders",
    "s.accounts[e.user].cents -= 30; s.accounts[e.user].cents += 30": "",
    "s.heap = list(s.heap); s.stock['missing']": "",
}
FOUND_IF_SMALL = {
    "s.carts[e.user, e.user] += 1": "carts",
    "s.accounts[e.user.replace('4', '5')].cents -= 30": "accounts",
    "next(o for o in s.orders.values() if o.item == 'u29').status = 'paid'": "orders",
}


@pytest.mark.parametrize(
    ("size", "line"),
    [(60, line) for line in FOUND | FOUND_IF_SMALL] + [(2000, line) for line in FOUND],
)
def test_a_note_names_the_changed_field(size, line):
    state, entry = shop(size), Pay(33, "u44", "u13")
    find_change = state.note_state(entry)
    exec(line, {"s": state, "e": entry, "heapq": heapq, "Account": Account})
    assert find_change() == (FOUND | FOUND_IF_SMALL)[line]


def test_the_variables_of_a_function_name_records():
    state, user = shop(2000), "u44"

    def debit(shop):
        shop.accounts[user].cents -= 1

    find_change = state.note_state(debit)
    debit(state)
    assert find_change() == "accounts"


class Color(Enum):
    RED = "red"


@dataclass(frozen=True)
class Box:
    value: Any


@dataclass
class Anything(DataclassStateMachine):
    root: Any = None
    unused: Box | Color | None = None

    def apply(self, entry):
        raise NotImplementedError


KEYS = st.none() | st.integers(2, 9) | st.text("ab", max_size=2) | st.just(Color.RED)
SINGLES = KEYS | st.sampled_from([float("nan"), Decimal("sNaN")])


def containers(inner):
    lists, dicts = st.lists(inner, max_size=6), st.dictionaries(KEYS, inner, max_size=6)
    shared = inner.map(lambda value: [value, value])
    ordered = lists.map(tuple) | lists.map(deque) | dicts.map(OrderedDict)
    return lists | dicts | ordered | st.sets(KEYS) | inner.map(Box) | shared


VALUES = st.recursive(SINGLES, containers, max_leaves=20)


def mutable_objects(value):
    if isinstance(value, Box):
        return mutable_objects(value.value)
    if not isinstance(value, list | tuple | deque | dict | set):
        return []
    parts = value.values() if isinstance(value, dict) else value
    own = [] if type(value) is tuple else [value]
    return own + [each for part in parts for each in mutable_objects(part)]


@pytest.mark.slow
@given(VALUES, SINGLES, st.data())
def test_a_note_of_a_small_state_invents_no_change_and_misses_none(value, key, data):
    state = Anything([value, dict.fromkeys(range(200))])
    before = state.dump()
    find_change = state.note_state(Box(key))
    assert (find_change(), state.dump()) == ("", before)
    target = data.draw(st.sampled_from(mutable_objects(state.root)))
    if isinstance(target, dict):
        target["new"] = 1
    else:
        (target.add if isinstance(target, set) else target.append)("new")
    assert find_change() == "root"


@pytest.mark.slow
@given(VALUES)
def test_a_copy_is_equal_and_shares_no_mutable_object(value):
    state = Anything(deepcopy(value))
    twin = state.copy_result(state.root)
    assert Anything(twin).dump() == state.dump()
    assert not {*map(id, mutable_objects(twin))} & {*map(id, mutable_objects(state.root))}


class Page(NamedTuple):
    accounts: dict


def test_a_copy_keeps_markers_and_the_classes_of_the_caller():
    state, missing = shop(3), object()
    marker, result = state.copy_result([missing, Page(state.accounts)])
    assert marker is missing
    assert result == Page(state.accounts)
    assert result.accounts["u1"].history is not state.accounts["u1"].history


@pytest.mark.parametrize("result", [threading.Lock(), [{}.keys()]])
def test_a_result_that_cannot_be_copied_is_refused(result):
    with pytest.raises(ConfigError):
        shop(1).copy_result(result)


def test_a_sample_omits_a_named_key_whose_class_the_state_lacks():
    name = StrEnum("name", ["u44"])

    @dataclass
    class Paying(Shop):
        entry_type = Pay

    state = Paying(**vars(shop(2000)))
    state.note_state(Pay(33, name.u44, "u13"))
    assert b'"u13"' in state.choose_sample()


def test_a_note_of_attributes_undoes_their_change():
    class Local(Anything):
        local_attributes = ("index",)

    state = Local()
    state.index = Counter(a=1), [Account(), {"b"}], deque([1])
    before = deepcopy(state.index)
    note = state.note_attributes()
    counts, [account, names], queue = state.index
    counts.update("ab")
    account.cents = 0
    account.history.append(1)
    names.clear()
    queue.appendleft(2)
    state.index = state.other = None
    note.undo()
    assert (note.find_change(), state.index, hasattr(state, "other")) == ("", before, False)
