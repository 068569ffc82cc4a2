"""Random runs of the core, and their use of all methods and options."""

from __future__ import annotations

import inspect
from collections import defaultdict
from dataclasses import fields
from functools import wraps
from typing import Any

import pytest

from raftify.core.config import RaftConfig
from raftify.core.raw_node import RawNode
from tests.robustness.simulation.core import core_run
from tests.robustness.simulation.core.core_run import run_seed

pytestmark = pytest.mark.slow


METHODS = {name for name, _ in inspect.getmembers(RawNode, callable) if not name.startswith("_")}


def test_runs_use_all_methods_and_options(monkeypatch: pytest.MonkeyPatch) -> None:
    """A new method of `RawNode` needs an event in `core_run`, a new option a random value."""
    called: set[str] = set()
    values: defaultdict[str, set[object]] = defaultdict(set)

    def record(name: str) -> Any:
        method = getattr(RawNode, name)

        @wraps(method)
        def call(*args: Any, **kwargs: Any) -> Any:
            called.add(name)
            return method(*args, **kwargs)

        return call

    class RecordedRawNode(RawNode):
        def __init__(self, config: RaftConfig, *args: Any, **kwargs: Any) -> None:
            for field in fields(config):
                values[field.name].add(getattr(config, field.name))
            super().__init__(config, *args, **kwargs)

    for name in METHODS:
        setattr(RecordedRawNode, name, record(name))
    monkeypatch.setattr(core_run, "RawNode", RecordedRawNode)
    options, varied = {field.name for field in fields(RaftConfig)}, set[str]()
    for seed in range(60):
        run_seed(seed)
        varied = {name for name, used in values.items() if len(used) > 1}
        if (called, varied) == (METHODS, options):
            break
    assert called == METHODS
    assert varied == options


def test_seed_gives_same_run() -> None:
    assert run_seed(3) == run_seed(3)
