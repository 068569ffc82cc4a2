"""The faults of `make sim KIND=mutants` match the source. That run takes hours, so it is rare."""

from __future__ import annotations

from pathlib import Path

from scripts.mutation import page, run, table
from scripts.mutation.page import Verdict


def test_each_fault_matches_the_source() -> None:
    faults = table.load()
    assert len({fault.name for fault in faults}) == len(faults) > 0
    assert {fault.run for fault in faults} == table.RUNS.keys()
    assert run.main(["--check"]) == 0


def test_the_page_keeps_each_result_and_counts_only_the_current_ones(tmp_path: Path) -> None:
    faults, path = table.load()[:4], tmp_path / "page.md"
    verdicts = {
        faults[0].name: Verdict("new", 7, "node error: NoLeader"),
        faults[1].name: Verdict("new", tried=10),
        faults[2].name: Verdict("old+", 1, "timeout"),
    }
    page.write(path, faults, verdicts, "new")
    assert page.read(path) == verdicts
    assert "new, 1 were found, 1 were not found, and 2 were not tested" in path.read_text()
    assert "| old+ (earlier) |" in path.read_text()
