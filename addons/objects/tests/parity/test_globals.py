"""A class in the program's process uses the program's globals, and raftify changes none of them."""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest

from raftify import Config
from raftify_objects import Node, State, blocking, command
from raftify_objects.testing import Clock, MemoryCluster, upgraded
from tests.support.ports import free_address

GENERATOR = random.Random()
FIRST = random.Random(42).random()


class Dice(State):
    @command
    def draw(self) -> tuple[float, float]:
        return GENERATOR.random(), random.random()


@pytest.fixture(autouse=True)
def _seeds() -> Iterator[None]:
    """Change two globals after the import, as the `main` of a program does."""
    shared = random.getstate()
    GENERATOR.seed(42)
    random.seed(42)
    yield
    random.setstate(shared)


def test_an_instance_and_the_test_tools_keep_the_seeds_of_the_program() -> None:
    dice = Dice()
    Clock(dice, seed=1)
    assert upgraded(dice, Dice).draw() == (FIRST, FIRST)


@pytest.mark.real
@pytest.mark.parametrize("place", [MemoryCluster, nullcontext])
def test_a_node_keeps_the_seeds_of_the_program(place: Any, tmp_path: Path) -> None:
    me = free_address()
    config = Config(tick_interval=0.01)
    with (
        place(),
        blocking.Node(Dice, address=me, cluster=me, data_dir=tmp_path, config=config) as node,
    ):
        assert node.call(Dice.draw) == (FIRST, FIRST)


@pytest.mark.parametrize("kind", [Node, blocking.Node])
@pytest.mark.parametrize("option", ["subprocess", "child_setup"])
def test_a_node_has_no_option_for_child_processes(kind: Any, option: str, tmp_path: Path) -> None:
    """A child would silently lack each setting that the program loads in its `main`."""
    with pytest.raises(TypeError, match=option):
        kind(Dice, address="a:1", cluster="a:1", data_dir=tmp_path, **{option: None})
