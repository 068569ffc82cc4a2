"""The faults of `make mutants` and `make sim-mutants` match the current source.

These two programs check that the tests and the fault runs find the faults.
"""

from __future__ import annotations

import tomllib
from dataclasses import replace
from pathlib import Path

import pytest

from scripts import mutants, simmutants
from scripts.fault_table import ROOT, Edit, Fault, InvalidFault

IN_CORE = mutants.load()
IN_RUNTIME = simmutants.load()
TABLES = pytest.mark.parametrize(
    ("faults", "at_least"), [(IN_CORE, 70), (IN_RUNTIME, 45)], ids=["core", "runtime"]
)


@TABLES
def test_each_fault_has_a_unique_name_and_an_origin(faults: list[Fault], at_least: int) -> None:
    names = {fault.name for fault in faults}
    assert len(names) == len(faults) >= at_least
    assert all(fault.origin for fault in faults)


@TABLES
def test_each_fault_matches_the_source(faults: list[Fault], at_least: int) -> None:
    """If a fault does not match, the source has changed: adjust the fault."""
    problems = []
    for fault in faults:
        try:
            modified = fault.modified_sources(ROOT)
        except InvalidFault as error:
            problems.append(str(error))
        else:
            if all((ROOT / path).read_text() == text for path, text in modified.items()):
                problems.append(f"{fault.name}: changes nothing")
    assert not problems, "\n".join(problems)


@pytest.mark.parametrize("source", ["x = 2\n", "x = 1\nx = 1\n", "x = 1\n"])
def test_an_edit_that_does_not_match_is_rejected(source: str) -> None:
    """The text is missing or repeated, or the result is not valid Python."""
    with pytest.raises(InvalidFault):
        Edit(Path("a.py"), "x = 1\n", "x = (\n").apply_to(source)


def test_a_fault_is_removed_after_its_test(tmp_path: Path) -> None:
    path = Path("a.py")
    (tmp_path / path).write_text("x = 1\ny = 1\n")
    fault = Fault("a fault", "paper", (Edit(path, "x = 1", "x = 2"), Edit(path, "y = 1", "y = 2")))
    with fault.applied_to(tmp_path):
        assert (tmp_path / path).read_text() == "x = 2\ny = 2\n"
    assert (tmp_path / path).read_text() == "x = 1\ny = 1\n"


def test_the_test_files_of_the_faults_exist() -> None:
    for name in {name for fault in IN_CORE for name in fault.tests}:
        assert (ROOT / name).is_file(), name


def test_a_filter_without_matches_is_an_error(capsys: pytest.CaptureFixture[str]) -> None:
    """Otherwise the program would report that all (zero) faults were found."""
    for program in (mutants, simmutants):
        assert program.main(["nosuchword"]) == 2
        assert "no fault has 'nosuchword' in its name or file" in capsys.readouterr().err


def test_core_faults_of_fault_runs_are_defined() -> None:
    table = tomllib.loads(simmutants.CORE_FAULTS_TABLE.read_text())
    found, left = table["found"], table["left"]
    named = [*found, *left, *table["open"]]
    assert len(set(named)) == len(named)
    assert {*named} <= {fault.name for fault in IN_CORE}
    assert set(found) <= {fault.name for fault in IN_RUNTIME}
    assert all(left.values())


def test_results_are_reused_after_an_interruption(tmp_path: Path) -> None:
    """A found fault is not tested again. A fault that was not found is tested with further seeds. A
    changed fault starts with the first seed."""
    path = tmp_path / "results.json"
    found, survivor = IN_RUNTIME[:2]
    results = simmutants.Results(path)
    seen = ("ElectionSafety", "two leaders", "abc1234")
    results.save(simmutants.Verdict(found, 3, 1.0, 3, *seen))
    results.save(simmutants.Verdict(survivor, 10, 1.0))
    again = simmutants.Results(path)
    verdict = again.find(found)
    assert verdict is not None
    assert (verdict.seed, verdict.kind, verdict.version) == (3, "ElectionSafety", "abc1234")
    assert again.find(survivor) is None
    assert again.tried(survivor) == 10
    changed = replace(survivor, edits=found.edits)
    assert again.tried(changed) == 0


def test_the_results_page_lists_faults_that_were_not_found() -> None:
    found, survivor = IN_RUNTIME[:2]
    table = simmutants.results_page(
        [
            simmutants.Verdict(found, 3, 1.0, 3, "ElectionSafety", "two leaders", "abc1234"),
            simmutants.Verdict(survivor, 10, 1.0, version="def5678"),
        ]
    )
    assert "2 faults, 1 not found." in table
    assert "Tested at commit abc1234, def5678." in table
    assert f"| {found.name} | {found.origin} |" in table
    assert "| 3 | 3 | ElectionSafety |" in table
    assert "| not found | 10 |  |" in table


@pytest.mark.long
def test_the_copy_for_mutants_has_all_imported_files(tmp_path: Path) -> None:
    mutants.copy_to(tmp_path)
    assert mutants.first_failure(tmp_path, ["--collect-only", "tests/core"]) is None
