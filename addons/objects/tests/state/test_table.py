"""Table behaves like a sorted dict, and its cost does not depend on its length."""

from __future__ import annotations

import copy
import pickle
import tracemalloc
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from random import Random
from types import SimpleNamespace
from typing import Any, Literal

import pytest
from msgspec import msgpack

from addons.objects.tests.support.stores import Records, Scripted, Store
from raftify.errors import ConfigError
from raftify_objects.errors import CommandFailed
from raftify_objects.state import context
from raftify_objects.state.tables.table import Table
from raftify_objects.store.overlay import Overlay
from raftify_objects.store.records import COUNT, Changes


class Tables(Scripted):
    numbers: Table[int, int]
    lists: Table[int, list[int]]
    names: Table[str, int]
    pairs: Table[tuple[str, int], int]


def filled(name: str, count: int, value: object) -> Store:
    store = Store(Tables)
    field, data = store.definition.fields[name], msgpack.encode(value)
    assert field.key is not None
    records = {field.prefix + field.key.pack(number): data for number in range(count)}
    store.view = store.records = Records({**records, COUNT + field.prefix: b"%d" % count})
    return store


class Model:
    """Does random operations on a table and on a dict, and compares them."""

    def __init__(self, seed: int, wrap: Callable[[int], Any]) -> None:
        self.random, self.wrap = Random(seed), wrap
        self.data: dict[int, Any] = {}
        #: For each running loop, the keys that it has yet to visit.
        self.loops: list[list[int]] = []

    def keys(self, start: int | None, stop: int | None) -> list[int]:
        return sorted(k for k in self.data if (start or 0) <= k < (99 if stop is None else stop))

    def forget(self, keys: list[int]) -> None:
        for key in keys:
            del self.data[key]
        for loop in self.loops:
            loop[:] = [key for key in loop if key not in keys]

    def step(self, table: Table[int, Any]) -> None:
        random, data = self.random, self.data
        key, number = random.randrange(16), random.randrange(3)
        start, stop = random.choices([None, None, *range(16)], k=2)
        match random.choice("ssssddgggrclll"):
            case "s":
                table[key], data[key] = self.wrap(number), self.wrap(number)
            case "d":
                assert table.pop(key, None) == data.get(key)
                self.forget([key] if key in data else [])
            case "g":
                assert (table.get(key), key in table) == (data.get(key), key in data)
                if isinstance(data.get(key), list) and number:
                    table[key][0] = data[key][0] = number
            case "r":
                assert table.delete_range(start, stop) == len(self.keys(start, stop))
                self.forget(self.keys(start, stop))
            case "c" if not number:
                table.clear()
                self.forget([*data])
            case "l" if len(self.loops) < 2:
                self.loop(table, start, stop, reverse=not number)
        assert len(table) == len(data)

    def loop(self, table: Table[int, Any], start: Any, stop: Any, *, reverse: bool) -> None:
        self.loops.append(expected := sorted(self.keys(start, stop), reverse=reverse))
        for key, value in table.scan(start, stop, reverse=reverse):
            assert (key, value) == (expected.pop(0), self.data[key])
            self.step(table)
        assert self.loops.pop() == []

    def command(self, name: str, state: Tables) -> None:
        for _ in range(self.random.randrange(1, 12)):
            self.step(getattr(state, name))


@pytest.mark.slow
@pytest.mark.parametrize(("name", "wrap"), [("numbers", int), ("lists", lambda n: [n])])
def test_random_commands(name: str, wrap: Callable[[int], Any]) -> None:
    for seed in range(60):
        store, model = Store(Tables), Model(seed, wrap)
        store.view = Overlay(store.records)
        for number in range(25):
            store.call(partial(model.command, name))
            if number % 10 == 9:
                store.view = Overlay(Records(dict(store.view.scan(b"", b"\xff"))))
            found = store.read(lambda s: ([*getattr(s, name).items()], len(getattr(s, name))))
            assert found == (sorted(model.data.items()), len(model.data)), seed


def test_random_direct_access() -> None:
    for seed in range(20):
        state: Any = Tables()
        model = Model(seed, lambda n: [n])
        for _ in range(25):
            model.command("lists", state)
            state._raftify_transaction.flush()
            assert state.lists == model.data, seed


def test_order_prefixes_and_views() -> None:
    state = Tables()
    names, pairs = state.names, state.pairs
    assert (names.first(), names.last(), bool(names)) == (None, None, False)
    names.update(b=3, ab=2, a=1, c=4)
    assert (names.first(), names.last()) == (("a", 1), ("c", 4))
    assert ([*reversed(names)], [*names.values()]) == (["c", "b", "ab", "a"], [1, 2, 3, 4])
    assert [*names.with_prefix("a", reverse=True)] == [("ab", 2), ("a", 1)]
    assert len([*names.with_prefix("")]) == len(names.items()) == 4
    assert [*names.scan("ab", "c", reverse=True, limit=1)] == [("b", 3)]
    assert [*names.scan(limit=0)] == [*names.scan("c", "a")] == []
    assert (names.pop("c"), repr(names)) == (4, "Table({'a': 1, 'ab': 2, 'b': 3})")
    pairs.update({("a", 2): 0, ("ab", 0): 0, ("a", -1): 0})
    assert [key for key, _ in pairs.with_prefix("a")] == [("a", -1), ("a", 2)]
    with pytest.raises(ConfigError, match="limit must be"):
        names.scan(limit=-1)
    with pytest.raises(ConfigError, match=r"copy it with `table\.copy"):
        pickle.dumps(names)
    with pytest.raises(ConfigError, match="only as a field"):
        Table()


def test_a_table_and_its_views_have_all_attributes_of_a_dict() -> None:
    table, plain = Tables().names, dict[str, int]()
    # `fromkeys` creates a dict, but a table exists only as a field.
    assert {*dir(plain)} - {*dir(table)} == {"fromkeys"}
    for view in ("keys", "items", "values"):
        assert {*dir(getattr(plain, view)())} <= {*dir(getattr(table, view)())}


#: Each line uses the mapping `s.lists`, which is also `t`, and assigns its result to `r`.
DICT_CODE = """
r = t[1], t.get(1), t.get(9), t.get(9, []), 1 in t, 9 in t, len(t), bool(t), [*t]
r = t[9]
del t[9]
del t[1]; t[7] = [7]
r = t.pop(1), t.pop(9, None), t.setdefault(2, []), t.setdefault(7, [])
r = t.pop(9)
t.update({1: [], 7: []}); t.update([(8, [])]); t.update(t)
r = t.copy(); r[1].append(5); del r[2]; r = r, type(r)
r = copy.copy(t); r[1].append(5); del r[2]
r = copy.deepcopy(t); r[1].append(5)
r = t | {1: [], 0: []}, {2: [], 0: []} | t, t | t
r = t | [(1, [])]
r = [(1, [])] | t
s.lists |= {1: [], 7: []}; s.lists |= [(8, [])]; r = s.lists is t
t |= {7: []}
r = [*reversed(t)], [*reversed(t.keys())], [*reversed(t.items())], [*reversed(t.values())]
for value in reversed(t.values()): value.append(5)
r = t == {1: [1], 2: [2], 3: [3]}, {1: [1]} != t, t == [1, 2, 3], {**t}, dict(t)
r = t.keys() & {1, 9}, t.keys() | {9}, {1, 9} - t.keys(), t.keys() ^ {1, 9}, t.keys() <= {1}
r = (1, [1]) in t.items(), [2] in t.values(), t.keys().isdisjoint([9]), t.keys().mapping[1]
r = None in t, t.get(None), t.get(None, []), t.pop(None, 5), None in t.keys()
r = t[None]
r = t.pop(None)
del t[None]
r = hash(t)
""".strip().splitlines()


@pytest.mark.parametrize("code", DICT_CODE)
def test_a_table_gives_the_results_of_a_dict(code: str) -> None:
    def run(state: Any) -> str:
        names = {"s": state, "t": state.lists, "copy": copy}
        try:
            exec(code, names)
        except (KeyError, TypeError) as error:
            return type(error).__name__
        return repr(names.get("r"))

    store, plain = Store(Tables), SimpleNamespace(lists={1: [1], 2: [2], 3: [3]})
    store.call(lambda s: s.lists.update(plain.lists))
    assert store.call(run) == run(plain)
    assert store.read(lambda s: dict(s.lists)) == plain.lists


def test_a_long_key_cannot_be_stored_and_is_never_found() -> None:
    store, key = Store(Tables), "k" * 600
    store.execute("s.names['k' * 497] = 1")
    with pytest.raises(CommandFailed, match=r"a key of `names` has 500 bytes.* allows 499"):
        store.execute("s.names['a'] = s.names['k' * 498] = 1")
    assert store.read(lambda s: (key in s.names, s.names.get(key))) == (False, None)
    assert store.call(lambda s: (s.names.delete_range(key), s.names.delete_range("", key))[1]) == 1


def pop_first(state: Tables) -> int:
    key, _ = state.lists.first() or (-1, [])
    del state.lists[key]
    return key


def pop_last(state: Tables) -> int:
    key, _ = state.lists.last() or (-1, [])
    del state.lists[key]
    return 1999 - key


def pop_range(state: Tables) -> int:
    key = next(iter(state.lists))
    state.lists.delete_range(key, key + 1)
    return key


@pytest.mark.parametrize("pop", [pop_first, pop_last, pop_range])
@pytest.mark.parametrize("is_one_command", [True, False])
def test_a_queue_does_not_slow_down_with_uncommitted_deletions(
    pop: Callable[[Tables], int], is_one_command: bool
) -> None:
    store = filled("lists", 2000, [])
    store.view = Overlay(store.records)
    if is_one_command:
        keys = store.call(lambda state: [pop(state) for _ in range(1000)])
    else:
        keys = [store.call(pop) for _ in range(1000)]
    assert keys == [*range(1000)]
    assert store.records.steps < 6 * 1000


def test_a_queue_of_uncommitted_records_does_not_slow_down() -> None:
    class Counting(dict[bytes, Any]):
        steps = 0

        def __getitem__(self, key: bytes) -> Any:
            self.steps += 1
            return super().__getitem__(key)

    store = Store(Tables)
    store.view = Overlay(store.records)
    store.view._records = counting = Counting()
    store.execute("s.lists.update({n: [] for n in range(2000)})")
    assert [store.call(pop_first) for _ in range(1000)] == [*range(1000)]
    assert 1000 < counting.steps < 8 * 1000


def test_a_record_is_read_once() -> None:
    store = filled("numbers", 10, 0)
    store.execute("if 3 in s.numbers: s.numbers[3] += 1")
    assert store.records.steps == 1


@pytest.mark.parametrize("count", [3000, pytest.param(1_000_000, marks=pytest.mark.slow)])
def test_clear_works_and_a_loop_fails_alone(count: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(context, "MAX_TOUCHED_RECORDS", count // 10)
    store = filled("numbers", count, 0)
    store.view = Overlay(store.records)
    with pytest.raises(CommandFailed, match=r"Tables\.run had no effect: .* Split the work"):
        store.execute("for key in s.numbers: del s.numbers[key]")
    assert store.call(lambda s: s.numbers.delete_range(5, count // 2 + 5)) == count // 2
    assert store.outcome.size < 200
    assert store.read(lambda s: len(s.numbers)) == count // 2
    store.records.steps = 0
    store.execute("s.numbers.clear()")
    assert store.outcome.changes == Changes(
        {COUNT + b"numbers\0": None}, [(b"numbers\0", b"numbers\1")]
    )
    assert store.outcome.growth < 0
    assert store.read(lambda s: (len(s.numbers), s.numbers.first())) == (0, None)
    assert store.records.steps == 0


def test_a_read_needs_constant_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(context, "MAX_TOUCHED_RECORDS", 10)
    store = filled("lists", 3000, [1])
    tracemalloc.start()
    try:
        assert store.read(lambda s: sum(v[0] + s.lists[k][0] for k, v in s.lists.items())) == 6000
        assert tracemalloc.get_traced_memory()[1] < 30_000
    finally:
        tracemalloc.stop()


def test_a_command_can_read_any_number_of_immutable_values(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(context, "MAX_TOUCHED_RECORDS", 10)
    assert filled("numbers", 100, 1).call(lambda s: sum(s.numbers.values())) == 100


@dataclass(frozen=True)
class Price:
    cents: int


class Prices(Scripted):
    prices: Table[str, Price]


def test_a_change_of_a_frozen_record_is_stored() -> None:
    store = Store(Prices)
    store.call(lambda s: s.prices.update(tea=Price(1)))
    store.call(lambda s: object.__setattr__(s.prices["tea"], "cents", 2))
    assert store.call(lambda s: s.prices["tea"].cents) == 2


class Wide(Scripted):
    letters: Table[Literal["a", "bc"] | Literal["zzz"], int]  # noqa: PYI030 - it must work, too
    pairs: Table[tuple[str, tuple[Literal[1, 2, 3], int]], int]


class Narrow(Scripted):
    letters: Table[Literal["a", "bc"], int]
    pairs: Table[tuple[str, tuple[Literal[1, 2], int]], int]


@pytest.mark.parametrize(
    ("code", "message"),
    [
        ("s.letters['zzz'] = 1", "Narrow.letters: invalid key 'zzz': expected 'a' or 'bc'"),
        ("s.letters.setdefault('zzz', 1)", "invalid key 'zzz'"),
        ("s.pairs['a', (3, 0)] = 1", "expected 1 or 2, not 3"),
    ],
)
def test_a_written_key_must_match_its_literal(code: str, message: str) -> None:
    with pytest.raises(CommandFailed, match=message):
        Store(Narrow).execute(code)


def test_a_key_that_a_literal_no_longer_has_can_be_read_and_deleted() -> None:
    wide, store = Store(Wide), Store(Narrow)
    wide.execute("s.letters['zzz'] = s.pairs['a', (3, 0)] = 1")
    store.view = store.records = wide.records
    store.execute("s.letters['bc'] = s.pairs['a', (2, 0)] = 2")
    assert store.read(lambda s: (s.letters["zzz"], [*s.letters])) == (1, ["bc", "zzz"])
    assert store.read(lambda s: [*s.letters.scan("b", "c")]) == [("bc", 2)]
    assert store.read(lambda s: [*s.letters.with_prefix("b")]) == [("bc", 2)]
    assert store.read(lambda s: [*s.pairs.with_prefix("a", (3, 0))]) == [(("a", (3, 0)), 1)]
    store.execute("del s.letters['zzz']; s.pairs.delete_range(('a', (3, 0)), ('a', (9, 0)))")
    assert store.read(lambda s: ([*s.letters], [*s.pairs])) == (["bc"], [("a", (2, 0))])
