"""Run pytest inside of a test, to check that conformance suites detect defects."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
#: Plugins that would interfere with the outer pytest run.
_DISABLED_PLUGINS = (
    "cacheprovider",
    "faulthandler",
    "asyncio",
    "timeout",
    "cov",
    "hypothesispytest",
    "terminal",
)


class Results:
    """Collects for each test class the names of failed tests and the number of passed tests."""

    def __init__(self) -> None:
        self.failed: dict[str, set[str]] = defaultdict(set)
        self.passed: dict[str, int] = defaultdict(int)

    def pytest_configure(self, config: pytest.Config) -> None:
        config.option.tbstyle = "no"  # otherwise pytest parses the source files of each traceback

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        _, cls, case = report.nodeid.split("::")
        if report.failed:
            self.failed[cls].add(case.partition("[")[0])
        elif report.when == "call":
            self.passed[cls] += 1


def run_suites(
    directory: Path, file: Path, *selection: str, only: Sequence[str] = ("",)
) -> Results:
    """Run the test classes in `file`.

    Args:
        directory: a temporary directory.
        selection: further arguments of pytest, such as "-k" and an expression.
        only: classes and tests to run, as "::Class" or "::Class::test". By default, all.
    """
    results = Results()
    disabled = [argument for plugin in _DISABLED_PLUGINS for argument in ("-p", f"no:{plugin}")]
    settings = directory / "pytest.ini"
    settings.write_text("[pytest]\npython_files = *.py\n")
    arguments = [
        "-c", str(settings), "--rootdir", str(ROOT), "--import-mode=importlib", "--noconftest",
        "--basetemp", str(directory / "nested"), *disabled, *(f"{file}{name}" for name in only),
    ]  # fmt: skip
    code = pytest.main([*arguments, *selection], plugins=[results])
    assert code in (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED)
    return results
