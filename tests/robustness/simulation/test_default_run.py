"""The fault run of the package, as users start it for their own state machines."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import pytest

from raftify.errors import ConfigError
from raftify.state_machine import AbstractStateMachine
from raftify.testing import CheckFailed
from raftify.testing.fault_injection import (
    Actor,
    RunContext,
    RunReport,
    actors,
    default_actors,
    run_seed,
)
from raftify.testing.fault_injection.context import sleep_until_end
from raftify.testing.fault_injection.program import main, run_many
from raftify.testing.fault_injection.runner import summary
from raftify.testing.fault_injection.workload import KeyValueWorkload, Store
from raftify.testing.history.history import History, Operation, Outcome
from raftify.testing.history.linearizability import Inconclusive, NotLinearizable, Verdict, check
from raftify.testing.history.models import KeyValue
from raftify.testing.simulation import InvariantFailure
from raftify.testing.simulation.node import SimulatedNode
from tests.robustness.simulation import full_run

pytestmark = pytest.mark.slow


def test_default_run_passes() -> None:
    report = run_seed(1, seconds=8)
    assert report.operations["ok"]
    assert report.faults
    assert not report.requests
    assert not report.changes


class RecordingActor(Actor):
    """Records the calls of its methods."""

    def __init__(self, context: RunContext, calls: list[str]) -> None:
        super().__init__(context)
        self.calls = calls

    async def run(self) -> None:
        self.calls.append("run")
        await sleep_until_end(self.context, 1000)
        self.calls.append("run ended")

    async def after_faults(self) -> None:
        self.calls.append("after_faults")

    async def check(self, members: list[SimulatedNode]) -> None:
        self.calls.append(f"check {len(members)}")

    async def finish(self, members: list[SimulatedNode]) -> None:
        self.calls.append("finish")


def test_actor_methods_are_called_in_documented_order() -> None:
    calls: list[str] = []

    def create_actors(context: RunContext) -> list[Actor]:
        assert not context.cluster.nodes
        return [*default_actors(context), RecordingActor(context, calls)]

    run_seed(1, size=3, seconds=2, actors=create_actors)
    assert calls == ["run", "run ended", "after_faults", "check 3", "finish"]


def test_actor_that_does_not_return_is_reported() -> None:
    class EndlessActor(Actor):
        async def run(self) -> None:
            await asyncio.sleep(1000)

    with pytest.raises(CheckFailed, match="did not end within 60 s after the last fault"):
        run_seed(
            1,
            size=1,
            seconds=1,
            actors=lambda context: [*default_actors(context), EndlessActor(context)],
        )


class LosesWrites(Store):
    """Ignores some writes, the same on all nodes."""

    def execute(self, number: int, operation: Any) -> Any:
        return None if number % 10 == 7 else super().execute(number, operation)


class NotDeterministic(Store):
    """Returns different results on each node."""

    instances = 0

    def __init__(self) -> None:
        super().__init__()
        NotDeterministic.instances += 1
        self.instance = NotDeterministic.instances

    def apply(self, data: bytes) -> bytes:
        return super().apply(data) if len(self.applied) < 20 else b"%d" % self.instance


class AppliesTwice(Store):
    """Applies some writes twice."""

    def execute(self, number: int, operation: Any) -> Any:
        if number % 10 == 7:
            super().execute(number, operation)
        return super().execute(number, operation)


class ReturnsOldValues(Store):
    """Returns the values that were valid before the last write."""

    def execute(self, number: int, operation: Any) -> Any:
        self.old_keys = dict(self.keys)
        return super().execute(number, operation)

    def read(self, operation: Any) -> Any:
        kind, name = operation
        old_keys: dict[str, Any] = getattr(self, "old_keys", {})
        return old_keys.get(name) if kind == "get" else super().read(operation)


class WorkloadOf(KeyValueWorkload):
    """The default workload with one class of stores."""

    def __init__(self, kind: type[Store]) -> None:
        self.kind = kind

    def state_machine(self, random: Random) -> AbstractStateMachine:
        return self.kind()


@pytest.mark.parametrize(
    ("run", "kind", "error", "message"),
    [
        (run_seed, LosesWrites, CheckFailed, "was acknowledged but not applied"),
        (run_seed, NotDeterministic, InvariantFailure, "DeterministicResults"),
        (run_seed, AppliesTwice, CheckFailed, "was applied 2 times"),
        (
            run_seed,
            ReturnsOldValues,
            (CheckFailed, NotLinearizable),
            "your writes|not linearizable",
        ),
        # The full run has the same checks. One case shows that it calls them.
        (full_run.run_seed, LosesWrites, CheckFailed, "was acknowledged but not applied"),
    ],
)
def test_wrong_state_machine_is_found(
    run: Callable[..., RunReport], kind: type[Store], error: type[Exception], message: str
) -> None:
    with pytest.raises(error, match=message) as caught:
        run("a bad machine", workload=WorkloadOf(kind), size=3, seconds=8, faults=())
    assert any("seed 'a bad machine'" in note for note in caught.value.__notes__)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"size": 0}, "1 to 7 voters, not 0"),
        ({"size": 9}, "1 to 7 voters, not 9"),
        ({"seconds": -5}, "0 or more, not -5"),
        ({"seconds": math.inf}, "0 or more, not inf"),
        ({"seconds": math.nan}, "0 or more, not nan"),
    ],
)
def test_invalid_size_or_duration_is_rejected(options: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        run_seed(1, **options)


def test_invalid_number_of_processes_is_rejected() -> None:
    with pytest.raises(ConfigError, match="processes must be at least 1, not 0"):
        list(run_many(run_seed, [1], 0))


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--seeds", "0"], "must be at least 1, not 0"),
        (["--seeds", "-3"], "must be at least 1, not -3"),
        (["--seeds", "many"], "invalid"),
        (["--processes", "0"], "must be at least 1, not 0"),
        (["--seed", "3", "--trace", "/missing/x"], "/missing/x cannot be written: No such file"),
        (["--seed", "3", "--drawing", "/missing/x"], "/missing/x cannot be written: No such file"),
        (["--trace", "{folder}/x"], "require --seed"),
        (["--drawing", "{folder}/x"], "require --seed"),
    ],
)
def test_program_rejects_invalid_arguments(
    arguments: list[str], message: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """It fails before the first run."""
    with pytest.raises(SystemExit) as ended:
        main([each.format(folder=tmp_path) for each in arguments])
    assert ended.value.code == 2
    captured = capsys.readouterr()
    assert message in captured.err
    assert not captured.out


@pytest.mark.parametrize("error", [NotLinearizable, Inconclusive])
def test_history_that_is_not_proved_fails_the_run(
    error: type[NotLinearizable | Inconclusive],
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
) -> None:
    """The program writes a diagram of the history."""
    max_steps = {NotLinearizable: 200_000, Inconclusive: 1}[error]
    history = _wrong_history() if error is NotLinearizable else _correct_history()
    verdict = check(history, KeyValue(), max_steps=max_steps)

    def check_history(*_: object) -> list[Verdict]:
        return [verdict]

    monkeypatch.setattr(actors, "check_history", check_history)
    run = partial(run_seed, size=1, seconds=1)
    assert main(["--seeds", "1", "--first", "3", "--processes", "1"], run=run) == 1
    out = capsys.readouterr().out
    assert f"seed 3: FAILED: {error.__name__}" in out
    assert f"inconclusive histories: {int(error is Inconclusive)}" in out
    assert main(["--seed", "3", "--drawing", str(tmp_path / "3.html")], run=run) == 1
    assert f"history of the clients: {tmp_path}/3-history.html" in capsys.readouterr().out
    assert "<svg" in (tmp_path / "3-history.html").read_text()


def _wrong_history() -> History:
    """Return a history in which a read misses an acknowledged write."""
    return History(
        [
            Operation("a", KeyValue.put("x", 1), None, 0.0, 1.0, Outcome.OK),
            Operation("b", KeyValue.get("x"), None, 2.0, 3.0, Outcome.OK),
        ]
    )


def _correct_history() -> History:
    """Return a history that needs more than one step."""
    return History(
        [Operation(f"{i}", KeyValue.put("x", i), None, 0.0, 1.0, Outcome.OK) for i in range(5)]
    )


def test_summary_without_reports() -> None:
    assert "failed seeds: none" in summary([])
