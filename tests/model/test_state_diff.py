"""The description of the differences of two states."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from typing import Any

import pytest

from raftify.model.debugging.state_diff import changed_values


@dataclass
class Box:
    value: Any


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        (float("nan"), float("nan"), []),
        ({"a": Box([*range(50)])}, {"a": Box([])}, ["value['a'].value: 50 items -> 0 items"]),
        ({"a": 1}, {"a": 1, "b": None}, ["value['b']: missing -> None"]),
        ({1: 1, 2: 2}, {2: 2, 1: 1}, ["value: {1: 1, 2: 2} -> {2: 2, 1: 1}"]),
        ([], deque(), ["value: [] -> deque([])"]),
        ([0] * 9, [1] * 9, [f"value[{index}]: 0 -> 1" for index in range(5)]),
    ],
)
def test_changes(old: object, new: object, expected: list[str]) -> None:
    assert [*map(str, changed_values(Box(old), Box(new)))] == expected


def test_a_cycle() -> None:
    old, new = Box([0]), Box([1])
    for box in (old, new):
        box.value.insert(0, box)
    assert changed_values(old, new)
