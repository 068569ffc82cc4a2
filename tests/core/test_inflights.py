"""Inflights, the limit for unacknowledged appends (pipelining, thesis section 10.2.1)."""

from __future__ import annotations

import pytest

from raftify.core.progress import Inflights
from raftify.errors import InvariantViolation


def window_of(capacity: int, *indices: int) -> Inflights:
    window = Inflights(capacity)
    for index in indices:
        window.add(index)
    return window


def remaining(window: Inflights) -> list[int]:
    """Return the indexes in the window. This empties it."""
    indices = []
    index = 0
    while window.count():
        before = window.count()
        window.free_to(index)
        indices += [index] * (before - window.count())
        index += 1
    return indices


def test_it_is_full_at_its_capacity() -> None:
    window = Inflights(3)
    for index in (1, 2, 3):
        assert not window.full()
        window.add(index)
    assert window.full()
    assert window.count() == 3


def test_adding_to_a_full_window_raises() -> None:
    window = window_of(2, 4, 5)
    with pytest.raises(InvariantViolation, match="up to index 6: 2 messages"):
        window.add(6)
    assert remaining(window) == [4, 5]


def test_a_window_without_capacity_is_always_full() -> None:
    assert Inflights(0).full()


@pytest.mark.parametrize(
    ("to", "left"),
    [(0, [1, 3, 5]), (1, [3, 5]), (2, [3, 5]), (4, [5]), (5, []), (9, [])],
)
def test_free_to_removes_messages_up_to_the_index(to: int, left: list[int]) -> None:
    window = window_of(3, 1, 3, 5)
    window.free_to(to)
    assert remaining(window) == left


def test_freed_slots_are_reused() -> None:
    window = window_of(3, 1, 2, 3)
    window.free_to(2)
    window.add(4)
    window.add(5)
    assert window.full()
    assert remaining(window) == [3, 4, 5]


def test_free_first_one_frees_the_oldest() -> None:
    window = window_of(3, 2, 3)
    window.free_first_one()
    assert remaining(window) == [3]


def test_free_first_one_of_an_empty_window_does_nothing() -> None:
    window = Inflights(3)
    window.free_first_one()
    assert window.count() == 0


def test_reset_removes_all_messages() -> None:
    window = window_of(2, 1, 2)
    window.reset()
    assert window.count() == 0
    assert not window.full()
    assert window.capacity == 2


def test_a_higher_capacity_applies_immediately() -> None:
    window = window_of(2, 1, 2)
    window.set_cap(3)
    assert not window.full()
    window.add(3)
    assert remaining(window) == [1, 2, 3]


def test_a_lower_capacity_applies_immediately_to_an_empty_window() -> None:
    window = Inflights(3)
    window.set_cap(1)
    assert window.capacity == 1


def test_a_lower_capacity_keeps_messages_in_flight() -> None:
    window = window_of(4, 1, 2, 3)
    window.set_cap(2)
    assert window.full()
    assert window.count() == 3
    window.free_to(2)
    assert not window.full()
    window.add(4)
    assert window.full()
    assert window.capacity == 4
    window.free_to(4)
    assert window.capacity == 2


def test_reset_applies_a_lowered_capacity() -> None:
    window = window_of(4, 1)
    window.set_cap(2)
    window.reset()
    assert window.capacity == 2


@pytest.mark.parametrize("capacity", [4, 8])
def test_raising_the_capacity_cancels_lowering_it(capacity: int) -> None:
    window = window_of(4, 1, 2)
    window.set_cap(1)
    window.set_cap(capacity)
    assert not window.full()
    window.free_to(2)
    assert window.capacity == capacity
