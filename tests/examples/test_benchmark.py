"""Short runs of the benchmarks."""

from __future__ import annotations

import json
from collections import Counter
from pathlib import Path

import pytest

from benchmarks.downtime import namespaces
from benchmarks.driver import RATE
from benchmarks.peers import report
from benchmarks.peers.report import Report
from benchmarks.process import ELECTION_TICK_VARIABLE
from tests.support.programs import names_in, needs_proc, processes_of, program

pytestmark = pytest.mark.slow


def saved_run(tmp_path: Path) -> Path:
    (path,) = (tmp_path / "results").glob("*.json")
    return path


@pytest.mark.real
@pytest.mark.timeout(120)
@needs_proc
async def test_the_comparison_skips_missing_peers(tmp_path: Path) -> None:
    # The compilers of the peers are not on this path.
    tools = tmp_path / "tools"
    tools.mkdir()
    (tools / "env").symlink_to("/usr/bin/env")
    # An election timeout of 5 s, because a benchmark fails after an election.
    environment = {"PATH": str(tools), ELECTION_TICK_VARIABLE: "50"}
    async with program(
        "-m", "benchmarks.peers", "--rounds", "1", "--seconds", "0.02", "--systems", "raftify",
        "--results", str(tmp_path / "results"), "--build-dir", str(tmp_path / "build"),
        **environment,
    ) as bench:  # fmt: skip
        output, _ = await bench.communicate()
    assert bench.returncode == 0, output.decode()
    results = Report.read(saved_run(tmp_path))
    assert all(sample.values[RATE] > 0 for sample in results.samples)
    assert any("etcd" in objection for objection in results.objections)
    assert processes_of(tmp_path) == []
    counts = Counter(sample.load for sample in results.samples)
    assert counts == {
        report.WRITE: 9,
        report.FOLLOWER_WRITE: 3,
        report.BUSY_WRITE: 3,
        report.WEB_WRITE: 2,
        report.READ: 3,
        report.CLIENT_WRITE: 3,
        report.BLOCKING_WRITE: 1,
        report.BLOCKING_READ: 1,
    }
    assert names_in(tmp_path / "results") == ["latency.svg", saved_run(tmp_path).name, "rates.svg"]


@pytest.mark.real
@pytest.mark.timeout(120)
@needs_proc
async def test_the_downtimes_are_measured_without_missing_peers(tmp_path: Path) -> None:
    # The compiler of the peers and the programs for namespaces are not on this path.
    async with program(
        "-m", "benchmarks.downtime", "--only", "kill", "lose", "restart", "--samples", "1",
        "--results", str(tmp_path / "results"), "--build-dir", str(tmp_path / "build"),
        PATH=str(tmp_path),
    ) as bench:  # fmt: skip
        output, _ = await bench.communicate()
    assert bench.returncode == 0, output.decode()
    assert names_in(tmp_path / "results") == [saved_run(tmp_path).name, "downtime.svg"]
    results = json.loads(saved_run(tmp_path).read_text(encoding="utf-8"))
    samples = results["samples"]
    rows = [(sample["event"], sample["writer"]) for sample in samples]
    assert rows == [("kill", "client"), ("kill", "node"), ("restart", "node")]
    assert all(sample["new_terms"] > 0 for sample in samples)
    assert any("etcd" in objection for objection in results["objections"])
    assert any("lose" in objection for objection in results["objections"])
    assert processes_of(tmp_path) == []


@pytest.mark.real
@pytest.mark.timeout(120)
@needs_proc
async def test_a_machine_is_lost_in_network_namespaces(tmp_path: Path) -> None:
    if reason := await namespaces.why_unavailable():
        pytest.skip(reason)
    async with program(
        "-m", "benchmarks.downtime", "--only", "lose", "--systems", "raftify", "--samples", "1",
        "--results", str(tmp_path / "results"),
    ) as bench:  # fmt: skip
        output, _ = await bench.communicate()
    assert bench.returncode == 0, output.decode()
    samples = json.loads(saved_run(tmp_path).read_text(encoding="utf-8"))["samples"]
    assert [sample["writer"] for sample in samples] == ["client", "node"]
    assert all(sample["new_terms"] > 0 for sample in samples)
    assert processes_of(tmp_path) == []
