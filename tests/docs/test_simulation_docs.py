"""The scenario of docs/guide/testing.md finds the defects of a state machine."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from typing import Any

import pytest

from examples.shop import Buy, Restock, Shop
from raftify import AbstractStateMachine, ApplyFailed
from raftify.testing.simulation import InvariantFailure
from tests.docs.pages.blocks import blocks_of
from tests.support.pages import DOCS

pytestmark = pytest.mark.slow


PAGE = DOCS / "guide/testing.md"


def source() -> str:
    blocks = blocks_of(PAGE.read_text(encoding="utf-8"))
    return next(block.text for block in blocks if block.file == "test_crash.py")


def run_with(machine: type[AbstractStateMachine]) -> None:
    """Run the test of the page with another class in the place of the shop."""
    namespace: dict[str, Any] = {"__name__": __name__}
    exec(compile(source().replace("from shop", "from examples.shop"), PAGE.name, "exec"), namespace)
    namespace["Shop"] = machine
    namespace["test_crash"]()


class PlainShop(AbstractStateMachine):
    """The shop with its own snapshots."""

    entry_type = Restock | Buy
    apply = Shop.apply

    def __init__(self) -> None:
        self.stock: dict[str, int] = {}

    def snapshot(self) -> bytes:
        return json.dumps(self.stock).encode()

    def restore(self, data: bytes) -> None:
        self.stock = json.loads(data)


def test_the_scenario_has_at_most_ten_lines() -> None:
    scenario = re.search(r"^async def scenario.*?(?=\n\n)", source(), re.MULTILINE | re.DOTALL)
    assert scenario is not None
    assert len(scenario[0].splitlines()) <= 10


def restores_nothing(self: Any, data: bytes) -> None:
    """Replaces `restore` and does nothing."""


def snapshots_nothing(self: Any) -> bytes:
    """Replaces `snapshot` and returns the initial state."""
    return b"{}"


@pytest.mark.parametrize(
    ("method", "defect"),
    [("restore", restores_nothing), ("snapshot", snapshots_nothing)],
)
def test_the_example_detects_wrong_snapshots(
    method: str, defect: Callable[..., object], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(PlainShop, method, defect)
    with pytest.raises(ApplyFailed, match="but a second instance") as caught:
        run_with(PlainShop)
    assert caught.value.__notes__[0].startswith("seed ")


def test_the_example_explains_nondeterministic_apply() -> None:
    class Unequal(PlainShop):
        def apply(self, entry: Any) -> int:
            # No check of the leader finds this.
            return super().apply(Restock(entry.item, entry.count + id(self)))

    with pytest.raises(
        InvariantFailure, match="`apply` must depend only on the state and the entry"
    ):
        run_with(Unequal)
