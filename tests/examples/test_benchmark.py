"""Short runs of the benchmarks, and the publication of their figures."""

from __future__ import annotations

import json
import shutil
from collections import Counter
from pathlib import Path

import pytest

from benchmarks.driver import FOLLOWER_CPU, LEADER_CPU, P50, P99, RATE
from benchmarks.peers import report
from benchmarks.peers.machine import describe_machine
from benchmarks.peers.report import Report, Sample
from benchmarks.process import ELECTION_TICK_VARIABLE
from tests.support.programs import names_in, needs_proc, processes_of, program


async def count_samples(tmp_path: Path, module: str, *options: str) -> Counter[str]:
    """Run a comparison without the other systems. Return the number of samples of each load."""
    # The compilers of the peers are not on this path.
    tools = tmp_path / "tools"
    tools.mkdir()
    (tools / "env").symlink_to("/usr/bin/env")
    # An election timeout of 5 s, because a benchmark fails after an election.
    environment = {"PATH": str(tools), ELECTION_TICK_VARIABLE: "50"}
    async with program(
        "-m", module, "--rounds", "1", "--seconds", "0.02", *options,
        "--results", str(tmp_path / "results"), "--build-dir", str(tmp_path / "build"),
        **environment,
    ) as bench:  # fmt: skip
        output, _ = await bench.communicate()
    assert bench.returncode == 0, output.decode()
    (name,) = names_in(tmp_path / "results")
    results = Report.read(tmp_path / "results" / name)
    assert all(sample.values[RATE] > 0 for sample in results.samples)
    assert any("etcd" in objection for objection in results.objections)
    assert processes_of(tmp_path) == []
    return Counter(sample.load for sample in results.samples)


@pytest.mark.real
@pytest.mark.timeout(120)
@needs_proc
async def test_the_comparison_skips_missing_peers(tmp_path: Path) -> None:
    counts = await count_samples(tmp_path, "benchmarks.peers", "--systems", "raftify")
    assert counts == {report.WRITE: 3, report.READ: 3, report.CLIENT_WRITE: 2}


@pytest.mark.real
@pytest.mark.timeout(120)
@needs_proc
async def test_the_pauses_are_measured_without_missing_peers(tmp_path: Path) -> None:
    # The compiler of the peers is not on this path.
    async with program(
        "-m", "benchmarks.pauses", "--only", "kill", "restart", "--samples", "1",
        "--results", str(tmp_path / "results"), "--build-dir", str(tmp_path / "build"),
        PATH=str(tmp_path),
    ) as bench:  # fmt: skip
        output, _ = await bench.communicate()
    assert bench.returncode == 0, output.decode()
    (name,) = names_in(tmp_path / "results")
    results = json.loads((tmp_path / "results" / name).read_text(encoding="utf-8"))
    samples = results["samples"]
    rows = [(sample["event"], sample["writer"]) for sample in samples]
    assert rows == [("kill", "client"), ("kill", "node"), ("restart", "node")]
    assert all(sample["new_terms"] > 0 for sample in samples)
    assert any("etcd" in objection for objection in results["objections"])
    assert processes_of(tmp_path) == []


def test_the_pages_get_the_medians_of_a_run_without_objections(tmp_path: Path) -> None:
    pages = [Path(shutil.copy(path, tmp_path)) for path in Report.documents]
    names = (RATE, P50, P99, LEADER_CPU, FOLLOWER_CPU)
    results = Report(
        describe_machine() | {"rounds": 3, "seconds": 1, report.FLUSH: 0.1},
        [Sample(report.WRITE, "ours", 1, dict.fromkeys(names, n)) for n in (9000.0, 1.0, 2000.0)],
        objections=["the machine was busy"],
    )
    row = f"| {report.WRITE} | ours | 2,000 |"
    with pytest.raises(SystemExit):
        results.publish(pages)
    assert not any(row in page.read_text(encoding="utf-8") for page in pages)

    results.objections.clear()
    results.publish(pages)
    results.publish(pages)
    assert [page.read_text(encoding="utf-8").count(row) for page in pages] == [1, 1]
