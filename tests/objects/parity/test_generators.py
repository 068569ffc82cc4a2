"""A generator with a fixed seed repeats its values in no place. `test_parity.py` has the places."""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path

import pytest

from raftify import Config, blocking
from raftify.testing import Clock, MemoryCluster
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


@pytest.mark.real
@pytest.mark.parametrize("place", ["plain instance", "MemoryCluster", "thread", "child"])
def test_the_generators_of_the_commands_get_new_seeds(place: str, tmp_path: Path) -> None:
    if place == "plain instance":
        values = Dice().draw()
    else:
        address = free_address()
        with MemoryCluster() if place == "MemoryCluster" else nullcontext():
            node = blocking.Node(
                Dice,
                address=address,
                cluster=address,
                data_dir=tmp_path,
                config=Config(tick_interval=0.01),
                subprocess=place == "child",
            )
            with node:
                values = node.call(Dice.draw)
    assert FIRST not in values
    assert len(set(values)) == len(USED)
    assert UNUSED.random() == FIRST


def test_the_generator_of_the_module_random_gets_a_seed_only_if_a_command_uses_it() -> None:
    random.seed(42)
    Dice()
    assert random.random() == FIRST
    random.seed(42)
    assert SharedDice().draw() != FIRST


def test_a_clock_with_a_seed_makes_a_run_repeatable() -> None:
    def run(seed: int) -> list[float]:
        dice = Dice()
        Clock(dice, seed=seed)
        return dice.draw()

    assert run(1) == run(1) != run(2)
