"""A generator with a fixed seed repeats no ids, and a program keeps the seed of `random.seed`.

`test_parity.py` describes the places.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest

from raftify import Config, State, blocking
from raftify.testing import Clock, MemoryCluster, upgraded
from tests.objects.parity.dice import UNUSED, USED, Dice, SharedDice
from tests.support.ports import free_address
from tests.support.quick_start import quick_start  # noqa: F401 - a fixture

FIRST = random.Random(42).random()


@pytest.fixture(autouse=True)
def _as_after_the_import() -> Iterator[None]:
    for generator in (*USED, UNUSED):
        generator.seed(42)
    shared = random.getstate()
    yield
    random.setstate(shared)


@pytest.mark.slow
@pytest.mark.real
@pytest.mark.parametrize("place", ["plain instance", "MemoryCluster", "thread", "child"])
def test_the_generators_of_the_commands_get_new_seeds(place: str, tmp_path: Path) -> None:
    if place == "plain instance":
        values = Dice().draw()
    else:
        with (
            MemoryCluster() if place == "MemoryCluster" else nullcontext(),
            new_node(Dice, tmp_path, subprocess=place == "child") as node,
        ):
            values = node.call(Dice.draw)
    assert FIRST not in values
    assert len(set(values)) == len(USED)
    assert UNUSED.random() == FIRST


def new_node(kind: type[State], data_dir: Path, *, subprocess: bool = False) -> blocking.Node[Any]:
    address = free_address()
    return blocking.Node(
        kind,
        address=address,
        cluster=address,
        data_dir=data_dir,
        config=Config(tick_interval=0.01),
        subprocess=subprocess,
    )


@pytest.mark.real
def test_a_node_seeds_the_shared_generator_only_if_a_command_uses_it(tmp_path: Path) -> None:
    random.seed(42)
    with new_node(Dice, tmp_path / "own"):
        assert random.random() == FIRST
    random.seed(42)
    node = new_node(SharedDice, tmp_path / "shared")
    assert random.random() == FIRST
    random.seed(42)
    with node:
        assert node.call(SharedDice.draw) != FIRST


@pytest.mark.slow
@pytest.mark.real
def test_a_node_with_children_keeps_the_generators_of_the_program(tmp_path: Path) -> None:
    random.seed(42)
    with new_node(SharedDice, tmp_path, subprocess=True) as node:
        assert node.call(SharedDice.draw) != FIRST
    assert random.random() == FIRST


async def test_the_test_tools_keep_the_seed_of_the_shared_generator() -> None:
    random.seed(42)
    upgraded(SharedDice(), SharedDice)
    with MemoryCluster() as cluster:
        assert await cluster.node(SharedDice).call(SharedDice.draw) == FIRST


def test_a_clock_with_a_seed_makes_a_run_repeatable() -> None:
    def run(seed: int) -> list[float]:
        dice = Dice()
        Clock(dice, seed=seed)
        return [*dice.draw(), *upgraded(dice, Dice).draw()]

    assert run(1) == run(1) != run(2)
