"""The example of docs/state-machines/testing.md finds the described defects."""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path
from typing import Any, cast

import pytest

from raftify import ApplyFailed
from raftify.testing.simulation import InvariantFailure

pytestmark = pytest.mark.slow


PAGE = Path(__file__).resolve().parents[2] / "docs/state-machines/testing.md"


def snippets() -> list[str]:
    return re.findall(
        r"^```python\n(.*?)^```$", PAGE.read_text(encoding="utf-8"), re.MULTILINE | re.DOTALL
    )


def load_example() -> tuple[Any, Callable[[], None]]:
    """Return the state machine of the page and its test function."""
    namespace: dict[str, Any] = {"__name__": __name__}
    machine, scenario, *_ = snippets()
    code = machine + scenario.replace("from test_counter import Add, Counter", "")
    exec(compile(code, PAGE.name, "exec"), namespace)
    return namespace["Counter"], cast("Callable[[], None]", namespace["test_counter"])


def test_the_scenario_has_at_most_ten_lines() -> None:
    scenario = re.search(r"^async def scenario.*?(?=\n\n)", snippets()[1], re.MULTILINE | re.DOTALL)
    assert scenario is not None
    assert len(scenario[0].splitlines()) <= 10


def restores_nothing(self: Any, data: bytes) -> None:
    """Replaces `restore` and does nothing."""


def snapshots_nothing(self: Any) -> bytes:
    """Replaces `snapshot` and returns the initial state."""
    return b"0"


@pytest.mark.parametrize(
    ("method", "defect"),
    [("restore", restores_nothing), ("snapshot", snapshots_nothing)],
)
def test_the_example_detects_wrong_snapshots(method: str, defect: Callable[..., object]) -> None:
    counter, test = load_example()
    setattr(counter, method, defect)
    with pytest.raises(ApplyFailed, match="but a second instance") as caught:
        test()
    assert caught.value.__notes__[0].startswith("seed ")


def test_the_example_explains_nondeterministic_apply() -> None:
    counter, test = load_example()

    def apply(self: Any, entry: Any) -> Any:
        self.count += entry.amount + id(self)  # no check of the leader finds this
        return self.count

    counter.apply = apply
    with pytest.raises(
        InvariantFailure, match="`apply` must depend only on the state and the entry"
    ):
        test()
