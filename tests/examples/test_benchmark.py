"""A short run of the benchmark, and the memory of a large state."""

from __future__ import annotations

import importlib.util
import json
from pathlib import Path

import pytest

from benchmarks import records
from benchmarks.driver import RATE
from benchmarks.process import ELECTION_TICK_VARIABLE
from tests.support.programs import names_in, needs_proc, processes_of, program


@pytest.fixture
def stable_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    """Set an election timeout of 5 s, because a benchmark fails after an election."""
    monkeypatch.setenv(ELECTION_TICK_VARIABLE, "50")


@pytest.mark.real
@pytest.mark.timeout(120)
@needs_proc
@pytest.mark.usefixtures("stable_leader")
async def test_a_quick_run_writes_the_results(tmp_path: Path) -> None:
    async with program("-m", "benchmarks.cluster", "--quick", "--results", str(tmp_path)) as bench:
        output, _ = await bench.communicate()
    assert bench.returncode == 0, output.decode()
    results = json.loads((tmp_path / "cluster.json").read_text())
    assert [len(table["rows"]) for table in results["tables"].values()] == [8, 3, 4, 3, 3, 4]
    assert all(row[RATE][0] > 0 for row in results["tables"]["Writes"]["rows"].values())
    assert results["settings"]["raftify-py"] != "not installed"
    assert "| local, 1,024 in flight |" in (tmp_path / "cluster.md").read_text()
    has_matplotlib = importlib.util.find_spec("matplotlib") is not None
    plot = ["cluster.png"] if has_matplotlib else []
    assert names_in(tmp_path) == ["cluster.json", "cluster.md", *plot]
    assert processes_of(tmp_path) == []


@pytest.mark.release
@pytest.mark.real
@pytest.mark.timeout(600)
@needs_proc
async def test_a_million_records_need_little_memory_and_pause_no_write(tmp_path: Path) -> None:
    """The limits allow for a loaded machine. With the state in memory, it took 875 MiB and 9 s."""
    arguments = ("--only", "records", "--records", "1000000", "--results", str(tmp_path))
    async with program("-m", "benchmarks.records", "--seconds", "0.01", *arguments) as bench:
        output, _ = await bench.communicate()
    assert bench.returncode == 0, output.decode()
    table, _ = json.loads((tmp_path / "records.json").read_text())["tables"].values()
    rows = table["rows"]
    assert max(row[records.MEMORY][0] for row in rows.values()) < 300
    assert rows["clean start"][records.SECONDS] < rows["start after a crash"][records.SECONDS]
    for step in ("a snapshot on each member", "join with an empty disk"):
        # A write that waits for one of three snapshots takes a third of the step. A busy machine
        # prolongs both the step and the other writes.
        assert rows[step][records.SLOWEST][0] < max(2, rows[step][records.SECONDS][0] / 8)
