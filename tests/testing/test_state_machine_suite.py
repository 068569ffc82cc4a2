"""`StateMachineSuite` accepts correct state machines and detects each defect in `broken`."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from tests.support.nested_pytest import Results, run_suites
from tests.testing.broken import machines, typed_machines
from tests.testing.broken.machines import Words

FILE = Path(machines.__file__)
BROKEN: list[Any] = [*machines.BROKEN, *typed_machines.BROKEN]

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


@pytest.fixture(scope="module")
def results(tmp_path_factory: pytest.TempPathFactory) -> Results:
    directory = tmp_path_factory.mktemp("machines")
    return run_suites(directory, FILE, typed_machines.__file__, "-k", "not another_process")


@pytest.mark.parametrize("correct", [*machines.CORRECT, *typed_machines.CORRECT])
def test_a_correct_state_machine_passes(results: Results, correct: type[Words]) -> None:
    name = f"Test{correct.__name__}"
    assert name not in results.failed
    assert results.passed[name] >= 11


@pytest.mark.parametrize(
    "broken", [machine for machine in BROKEN if "another" not in machine.caught_by]
)
def test_a_defect_is_detected(results: Results, broken: type[Words]) -> None:
    assert broken.caught_by in results.failed[f"Test{broken.__name__}"]


@pytest.mark.real
def test_a_dependency_on_string_hashes_is_detected(tmp_path: Path) -> None:
    """The order of a set is the same within one process, so this needs other processes."""
    found = run_suites(
        tmp_path, FILE, "-k", "(TestKeepsWordsInASet or TestWords) and another_process"
    )
    broken = machines.KeepsWordsInASet
    assert found.failed == {"TestKeepsWordsInASet": {broken.caught_by}}
    assert found.passed == {"TestWords": 2}


@pytest.mark.real
def test_a_dependency_on_the_clock_is_detected(tmp_path: Path) -> None:
    """Each of the two other clocks detects one of these state machines."""
    found = run_suites(tmp_path, FILE, "-k", "TestExpiresBy and another_process")
    test = machines.ExpiresByTime.caught_by
    assert found.failed == {"TestExpiresByTime": {test}, "TestExpiresByDate": {test}}
