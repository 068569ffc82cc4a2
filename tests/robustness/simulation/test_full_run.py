"""The full fault run: short runs, reproducibility, and its program."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from functools import cache, partial
from pathlib import Path
from random import Random

import pytest

from raftify.errors import Rejected
from raftify.testing.fault_injection import RunContext, RunReport
from raftify.testing.fault_injection.context import NotPossible, draw_run_config
from raftify.testing.fault_injection.runner import summary
from raftify.testing.invariants import AllInvariants
from raftify.testing.simulation import InvariantFailure
from raftify.transport.incoming.call_streams import QueryHandler
from raftify.wire.raft_service_pb2 import ProposeItem
from tests.robustness.simulation.__main__ import main
from tests.robustness.simulation.bootstrap import BootstrapMethod, draw_bootstrap
from tests.robustness.simulation.full_run import run_seed
from tests.support.forked_python import PYTHON

pytestmark = pytest.mark.slow


ROOT = Path(__file__).resolve().parents[3]


@cache
def short_run(seed: int) -> RunReport:
    return run_seed(f"short {seed}", seconds=8)


@pytest.mark.parametrize("seed", [0, 6])
def test_short_run_passes(seed: int) -> None:
    report = short_run(seed)
    assert report.operations["ok"]
    assert not report.inconclusive


def test_a_short_run_sends_each_kind_of_read_on_the_query_stream(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    kinds: set[str] = set()
    begin = QueryHandler._begin

    def record(handler: QueryHandler, item: ProposeItem, *rest: object) -> object:
        is_local = item.stale or item.local
        kinds.add("read index" if item.is_read_index else "local" if is_local else "query")
        return begin(handler, item, *rest)

    monkeypatch.setattr(QueryHandler, "_begin", record)
    run_seed("short 0", size=3, seconds=8)
    assert kinds == {"read index", "local", "query"}


def test_seeds_cover_all_configurations() -> None:
    configs = [draw_run_config(seed) for seed in range(60)]
    bootstraps = [draw_bootstrap(config.seed, config.size) for config in configs]
    assert {config.size for config in configs} == set(range(1, 8))
    assert {plan.method for plan in bootstraps} == set(BootstrapMethod)
    assert {plan.learners for plan in bootstraps} == {0, 1, 2}
    assert any(plan.first_leader for plan in bootstraps)
    assert {config.core_has_lease for config in configs} == {True, False}
    assert {config.mixed_configs for config in configs} == {True, False}


@pytest.mark.real
def test_seed_gives_same_run_in_another_process() -> None:
    """Tests different values of PYTHONHASHSEED, so no order of a set may affect the run."""
    program = "from tests.robustness.simulation.full_run import run_seed;"
    program += "print(run_seed('short 6', seconds=8).digest)"
    digests = [short_run(6).digest]
    for hash_seed in ("1", "2"):
        done = subprocess.run(
            [sys.executable, "-c", program],
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            cwd=ROOT,
            capture_output=True,
            check=True,
            text=True,
        )
        digests.append(done.stdout.strip())
    assert len(set(digests)) == 1


def test_run_without_faults_and_membership_changes() -> None:
    report = run_seed("calm", size=3, seconds=4, faults=(), membership_changes=False)
    assert report.operations["ok"]
    assert not report.changes
    assert not report.skipped
    assert not [name for name in report.faults if not name.startswith("leader cannot reach")]
    assert not report.milestones["node restarted at another address"]


def test_faults_are_counted_when_they_are_complete() -> None:
    """Rejected and impossible faults are counted separately."""

    async def done(context: RunContext, random: Random) -> None:
        await asyncio.sleep(0)

    async def rejected(context: RunContext, random: Random) -> None:
        raise Rejected("always")

    async def impossible(context: RunContext, random: Random) -> None:
        raise NotPossible("always")

    faults = [[done] * 4, [rejected] * 4, [impossible] * 4]
    report = run_seed("counted 3", size=1, seconds=20, faults=faults, membership_changes=False)
    assert report.faults["done"]
    assert report.skipped["rejected"]
    assert report.skipped["impossible"]
    assert not set(report.faults) & {"rejected", "impossible"}
    assert not set(report.faults) & set(report.milestones)
    text = summary([report])
    assert f"faults: {report.faults.total()} in total" in text
    assert f"rejected or not possible: {report.skipped.total()} in total" in text


@pytest.fixture
def _short_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(f"{run_seed.__module__}.run_seed", partial(run_seed, size=1, seconds=2))


@pytest.mark.usefixtures("_short_runs")
def test_program_shows_one_seed(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    trace, diagram = tmp_path / "trace.txt", tmp_path / "diagram.html"
    assert main(["full", "--seed", "3", "--trace", str(trace), "--drawing", str(diagram)]) == 0
    assert "seed 3: ok" in capsys.readouterr().out
    assert "leader" in trace.read_text()
    assert "<svg" in diagram.read_text()


@pytest.mark.usefixtures("_short_runs")
def test_program_reports_failed_seeds(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The output has the command that repeats the run, and the exit status is 1."""

    def fail(self: AllInvariants, node: object) -> None:
        raise InvariantFailure("TestInvariant", "no source", "always fails")

    assert main(["full", "--seeds", "1", "--first", "3", "--processes", "1"]) == 0
    monkeypatch.setattr(AllInvariants, "on_step", fail)
    assert main(["full", "--seeds", "1", "--first", "3", "--processes", "1"]) == 1
    out = capsys.readouterr().out
    assert "seed 3: FAILED: InvariantFailure: TestInvariant" in out
    assert "python -m tests.robustness.simulation full --seed 3" in out
    assert "failed seeds: 3" in out


@pytest.mark.real
def test_program_runs_seeds_in_several_processes() -> None:
    """Starts the program as `make sim` does, so that its processes must import the run."""
    seeds = ["--first", "452", "--seeds", "2"]  # short runs
    run = subprocess.run(
        [*PYTHON, "-m", "tests.robustness.simulation", "full", *seeds, "--processes", "2"],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
        timeout=50,
    )
    assert run.returncode == 0, run.stdout + run.stderr
    assert "seed 452: ok" in run.stdout
    assert "2 seeds" in run.stdout


@pytest.mark.real
def test_killed_program_leaves_no_process() -> None:
    """All processes share the standard output, which closes when the last of them has ended."""
    command = [
        sys.executable,
        "-m",
        "tests.robustness.simulation",
        "full",
        "--first",
        "39",  # a short run
        "--seeds",
        "10000",
    ]
    with subprocess.Popen(
        [*command, "--processes", "2"], cwd=ROOT, stdout=subprocess.PIPE, text=True
    ) as program:
        assert program.stdout is not None
        assert program.stdout.readline().startswith("seed ")
        program.kill()
        program.communicate(timeout=60)
