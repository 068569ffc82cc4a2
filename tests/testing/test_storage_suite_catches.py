"""The storage suite detects each broken storage backend, with the expected test."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.nested_pytest import Results, run_suites
from tests.testing.broken import lives, stores, suites
from tests.testing.broken.correct import ReopenableStorage

FILE = Path(suites.__file__)
CORRECT = ["TestReopenableStorage", "TestFileStorage"]
DETECTED_BY_A_KILL = [lives.WritesOnlyOnClose, lives.WritesABatchInTwoSteps]

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


@pytest.fixture(scope="module")
def results(tmp_path_factory: pytest.TempPathFactory) -> Results:
    """Results of the suite without the tests that kill processes.

    All tests run with the correct backends and with those that only a kill detects. With the other
    backends, only the test runs that must detect the defect.
    """
    whole = [*CORRECT, *(f"Test{broken.__name__}" for broken in DETECTED_BY_A_KILL)]
    cases = [f"::Test{broken.__name__}::{broken.caught_by}" for broken in suites.BROKEN]
    only = [*(f"::{name}" for name in whole), *cases]
    return run_suites(
        tmp_path_factory.mktemp("broken"), FILE, "-k", "not survive_a_kill", only=only
    )


@pytest.mark.parametrize("name", CORRECT)
def test_correct_backend_passes(results: Results, name: str) -> None:
    assert name not in results.failed
    assert results.passed[name] > 50


@pytest.mark.parametrize("broken", suites.BROKEN, ids=lambda broken: broken.__name__)
def test_broken_backend_is_detected(results: Results, broken: type[ReopenableStorage]) -> None:
    assert broken.caught_by in results.failed[f"Test{broken.__name__}"]


@pytest.mark.real
@pytest.mark.parametrize("broken", DETECTED_BY_A_KILL)
def test_backend_is_detected_only_by_a_kill(
    results: Results, broken: type[ReopenableStorage], tmp_path: Path
) -> None:
    """All other tests must pass."""
    name = f"Test{broken.__name__}"
    assert name not in results.failed
    assert results.passed[name] > 50
    killed = run_suites(tmp_path, FILE, only=[f"::{name}::{broken.caught_by}"])
    assert killed.failed == {name: {broken.caught_by}}


@pytest.mark.real
def test_correct_backend_survives_kills(tmp_path: Path) -> None:
    killed = run_suites(tmp_path, FILE, "-k", "survive_a_kill", only=["::TestFileStorage"])
    assert killed.failed == {}
    assert killed.passed == {"TestFileStorage": 2}


@pytest.mark.real
@pytest.mark.parametrize(("store", "case"), stores.CAUGHT_BY)
def test_broken_store_is_detected(tmp_path: Path, store: type, case: str) -> None:
    name = f"Test{store.__name__}"
    found = run_suites(tmp_path, Path(stores.__file__), only=[f"::{name}::{case}"])
    assert found.failed == {name: {case}}
