"""The chaos test detects errors, and a short run passes."""

from __future__ import annotations

import json
import random
import subprocess
import sys
from pathlib import Path

import pytest

from raftify.testing.history import Outcome
from tests.robustness.chaos.faults import FAULTS
from tests.robustness.chaos.report import as_text
from tests.robustness.chaos.runner import ChaosRun, Findings, Incident, compare, plan
from tests.robustness.chaos.state_machine import Registers
from tests.robustness.chaos.volumes import Directory
from tests.robustness.state_machine import Write
from tests.support.network.proxy import ProxyNetwork

pytestmark = pytest.mark.slow


ROOT = Path(__file__).resolve().parents[3]


def test_shortest_run_contains_every_fault() -> None:
    assert set(plan(1, random.Random(1), can_freeze=True, only="")) == set(FAULTS)


def test_other_faults_are_proportional_to_kills() -> None:
    names = plan(250, random.Random(1), can_freeze=True, only="")
    assert names.count("kill") == 250
    assert {names.count(name) for name in FAULTS if name != "kill"} == {5}


def test_freeze_requires_a_supporting_volume() -> None:
    assert "disk frozen" not in plan(1, random.Random(1), can_freeze=False, only="")


async def test_run_without_faults_is_an_error(tmp_path: Path) -> None:
    run = ChaosRun(3, ProxyNetwork(), Directory, tmp_path, seed=1, say=lambda _: None)
    findings = await run.run(1, only="disk frozen")
    assert findings.wrong == [
        "this system supports no fault that matches 'disk frozen'; change --only"
    ]
    assert not findings.incidents


def times_of(*writes: int) -> dict[str, bytearray]:
    machine = Registers()
    for number in writes:
        machine._count("c", number)
    return machine.times


@pytest.mark.parametrize(
    ("outcome", "writes", "field"),
    [
        (Outcome.OK, (), "lost"),
        (Outcome.OK, (1, 1), "duplicated"),
        (Outcome.UNKNOWN, (1, 1), "duplicated"),
        (Outcome.FAILED, (1,), "applied_rejected"),
    ],
)
def test_wrong_number_of_applications_is_reported(
    outcome: Outcome, writes: tuple[int, ...], field: str
) -> None:
    findings = Findings(3, "", "")
    compare({("c", 1): outcome}, times_of(*writes), findings)
    assert [len(getattr(findings, f)) for f in ("lost", "duplicated", "applied_rejected")] == [
        int(f == field) for f in ("lost", "duplicated", "applied_rejected")
    ]
    assert findings.wrong


@pytest.mark.parametrize(
    ("outcome", "writes"),
    [(Outcome.OK, (1,)), (Outcome.UNKNOWN, ()), (Outcome.UNKNOWN, (1,)), (Outcome.FAILED, ())],
)
def test_correct_number_of_applications_is_accepted(
    outcome: Outcome, writes: tuple[int, ...]
) -> None:
    findings = Findings(3, "", "")
    compare({("c", 1): outcome}, times_of(*writes), findings)
    assert not findings.wrong


async def test_counters_of_applied_writes_survive_a_snapshot() -> None:
    machine = Registers()
    assert await machine.apply(Write.put("k", "v", client="c", number=7)) == b"true"
    assert await machine.apply(Write.cas("k", "w", "x", client="c", number=8)) == b"false"
    other = Registers()
    await other.restore(await machine.snapshot())
    assert await other.apply(Write.cas("k", "v", "x", client="c", number=8)) == b"true"
    assert other.values == {"k": "x"}
    assert list(other.times["c"]) == [0] * 7 + [1, 2]


def test_report_contains_errors() -> None:
    findings = Findings(3, "net", "disk", incidents=[Incident("kill", 0.5, 2.0, 1)])
    findings.histories["linearizable"] = 1
    assert "linearizable: yes" in as_text([findings])
    assert "FAILED" not in as_text([findings])
    findings.histories["not linearizable"] = 1
    findings.wrong.append("stale read")
    assert "linearizable: NO" in as_text([findings])
    assert "stale read" in as_text([findings])


@pytest.mark.real
@pytest.mark.timeout(180)
@pytest.mark.parametrize("network", ["namespaces", "proxy"])
def test_short_run_passes(network: str, tmp_path: Path) -> None:
    """Kills and one-way partitions of three nodes. `make chaos` runs all faults."""
    command = [sys.executable, "-m", "tests.robustness.chaos", "--sizes", "3", "--cycles", "1"]
    command += ["--network", network, "--only", "kill all,one-way", "--results", str(tmp_path)]
    result = subprocess.run(
        command, cwd=ROOT, capture_output=True, text=True, check=False, timeout=170
    )
    if result.returncode == 2 and "no network namespaces" in result.stdout:
        pytest.skip(result.stdout.strip())
    assert result.returncode == 0, result.stdout + result.stderr
    report = json.loads((tmp_path / "chaos.json").read_text())
    assert report["wrong"] == []
    assert report["summary"]["faults"] == 3
    assert report["summary"]["writes acknowledged"] > 100
