"""The samples of a state of dataclasses have a bounded cost, and reach each part of it."""

from __future__ import annotations

import json
import math
import time
from collections import Counter, OrderedDict, deque
from collections.abc import Callable
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, datetime
from decimal import Decimal
from enum import Enum
from random import Random
from typing import Any

import pytest

from raftify import DataclassStateMachine


class Color(Enum):
    RED = 1


@dataclass(frozen=True)
class Key:
    number: int
    color: Color = Color.RED


@dataclass
class Box:
    value: Any = None
    other: Any = None


@dataclass
class State(DataclassStateMachine):
    root: Any = None
    hint: Key | Box | None = None

    def apply(self, entry: bytes) -> bytes:
        return b""


def agree(leader: DataclassStateMachine, follower: DataclassStateMachine) -> bool:
    sample = leader.choose_sample()
    assert 0 < len(sample) <= 64 << 10
    return leader.digest_of_sample(sample) == follower.digest_of_sample(sample)


def round_agrees(leader: DataclassStateMachine, follower: DataclassStateMachine) -> bool:
    """Compare until the round ends. Return False if one of its samples differs."""
    results = []
    for _ in range(200):
        results.append(agree(leader, follower))
        if not leader._raftify_sampler._places:
            return all(results)
    raise AssertionError("the round does not end")


KEYS: dict[str, Callable[[int], Any]] = {
    "number": lambda i: i / 2 if i % 2 else i << 70,
    "text": lambda i: f"\udc80ключ{i}",
    "long text": lambda i: f"{i:0300}",
    "tuple": lambda i: (b"%d" % i, frozenset({i, None}), Decimal(i)),
    "time": lambda i: datetime.fromtimestamp(i, UTC),
    "dataclass": Key,
}


@pytest.mark.slow
@pytest.mark.parametrize("key", KEYS.values(), ids=KEYS)
def test_a_round_ignores_the_order_of_dicts_and_reaches_each_key(key: Callable[[int], Any]) -> None:
    def build(seed: int) -> State:
        keys = [key(i) for i in Random(seed).sample(range(1_200), 1_200)]
        return State({"dict": dict.fromkeys(keys, 1), "set": {*keys}})

    leader, follower = build(1), build(2)
    assert round_agrees(leader, follower)
    follower.root["dict"][key(700)] = 2
    assert not round_agrees(leader, follower)
    follower = build(2)
    follower.root["set"] ^= {key(700), key(5_000)}
    assert not round_agrees(leader, follower)


def tree(depth: int, leaf: int) -> Any:
    return Box(tree(depth - 1, leaf), tree(depth - 1, 0)) if depth else leaf


def numbers(value: int) -> list[int]:
    return [value if i == 1_234 else 0 for i in range(4_000)]


SHAPES: dict[str, Callable[[int], Any]] = {
    "list": numbers,
    "tuple": lambda value: tuple(numbers(value)),
    "deque": lambda value: deque(numbers(value)),
    "counter": lambda value: Counter(dict(enumerate(numbers(value)))),
    "ordered": lambda value: OrderedDict(enumerate(numbers(value))),
    "nested": lambda value: {i: Box(numbers(value * (i == 1))) for i in range(3)},
    "tree": lambda value: tree(11, value),
    "text": lambda value: f"{'a' * 1_000_000}{value}{'b' * 3_000_000}",
    "bytes": lambda value: [bytes(50_000) + bytes([value * (i == 9)]) for i in range(150)],
}


@pytest.mark.slow
@pytest.mark.parametrize("shape", SHAPES.values(), ids=SHAPES)
def test_a_round_reaches_each_part(shape: Callable[[int], Any]) -> None:
    leader = State(shape(0))
    assert round_agrees(leader, State(shape(0)))
    assert not round_agrees(leader, State(shape(1)))


@pytest.mark.slow
def test_a_round_ends_and_misses_no_key_while_others_come_and_go(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("raftify.state_machine.dataclass.sample._COPIED_KEYS", 700)
    state = State(dict.fromkeys(range(8_000)))
    seen = set()
    for number in range(1, 10):
        seen |= {*json.loads(state.choose_sample())["parts"][1::2]}
        if not state._raftify_sampler._places:
            break
        state.root.update(dict.fromkeys(range(number * 10_000, number * 10_000 + 5_000)))
        for key in range(number, 8_000, 20):
            del state.root[key]
    assert not state._raftify_sampler._places
    assert seen >= state.root.keys() & range(8_000)


@pytest.mark.slow
def test_the_next_leader_continues_the_round() -> None:
    first, second = State([0] * 10_000), State([0] * 10_000)
    second.root[100] = 1
    assert not all(agree(*(first, second)[:: (-1) ** number]) for number in range(8))


@pytest.mark.parametrize("key", [19_999, 4_444])
def test_the_next_sample_has_the_newest_and_the_named_keys(key: int) -> None:
    leader, follower = (State({"site": dict.fromkeys(range(20_000))}) for _ in range(2))
    follower.root["site"][key] = 1
    leader._raftify_sampler.remember(["other", 4_444, 0.5, "x" * 100_000])
    assert not agree(leader, follower)


def test_the_state_can_change_after_the_choice() -> None:
    sample = State({"a": [0] * 500, "b": Box([0] * 500)}).choose_sample()
    later = [None, 5, "text", {"a": {1}, "b": Key(1)}, {"a": [0] * 100_000}]
    assert len({State(root).digest_of_sample(sample) for root in later}) == len(later)


def test_keys_that_a_sample_cannot_name_cause_no_alarm() -> None:
    def build() -> State:
        return State(dict.fromkeys([*range(200), math.nan, (math.nan,), "x" * 100_000], 1))

    restored = State()
    restored.restore(build().snapshot())
    assert round_agrees(build(), restored)
    assert round_agrees(restored, build())


@pytest.mark.slow
def test_a_release_with_further_fields_and_classes_causes_no_alarm() -> None:
    def release(*added: Any) -> Any:
        key = make_dataclass("Key", [("number", int), *added[:1]], frozen=True)
        box = make_dataclass("Box", [("value", Any), *added])
        fields = [("root", dict[key, box]), *added]  # type: ignore[valid-type]
        return make_dataclass("Next", fields, bases=(DataclassStateMachine,), namespace=methods)(
            {key(i): box([i] * (i % 120)) for i in range(150)}
        )

    methods = {"apply": State.apply}
    old = release()
    new = release(
        ("color", Color, Color.RED),
        ("slots", list[int], field(default_factory=lambda: [0] * 500)),
        ("text", str, "x" * 300),
    )
    assert round_agrees(old, new)
    assert round_agrees(new, old)
    new.slots[250] = 1
    assert not agree(old, new)


def test_a_sample_with_an_unknown_class_gives_no_digest() -> None:
    with pytest.raises(ValueError, match="Later"):
        State().digest_of_sample(b'{"parts":[0,["Later",{}]],"places":[]}')


def test_a_program_with_its_own_digest_has_no_samples() -> None:
    class Own(State):
        def digest(self) -> bytes:
            return b""

    assert Own().choose_sample() == b""


@pytest.mark.slow
def test_a_comparison_of_a_million_keys_is_about_as_quick_as_one_of_ten_thousand() -> None:
    def seconds(count: int) -> float:
        state = State({f"key-{number}": "value" for number in range(count)})
        start = time.thread_time()
        for _ in range(10):
            state.digest_of_sample(state.choose_sample())
        return time.thread_time() - start

    assert seconds(1_000_000) < 5 * seconds(10_000)
