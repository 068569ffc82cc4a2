"""The faults of `make sim KIND=mutants` match the source. That run takes hours, so it is rare.

Each promise of the page "Guarantees" has a fault, and so has each test that the page names for it.
"""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from scripts.mutation import hunt, page, run, table
from scripts.mutation.page import Verdict
from scripts.soak.results import PAGE


def test_each_fault_matches_the_source() -> None:
    faults = table.load()
    assert len({fault.name for fault in faults}) == len(faults) > 0
    assert {fault.run for fault in faults if not fault.tests} == table.RUNS.keys()
    assert run.main(["--check"]) == 0


def promises() -> list[tuple[str, set[str]]]:
    """Return each promise without its links, and its tests that need no external programs.

    A test "for its rules" checks another test instead of the package, so it has no fault either.
    """
    text = (table.ROOT / PAGE).read_text(encoding="utf-8")
    found = []
    for rows in re.findall(r"(?m)^\| Promise \|.*\n.*\n((?:\|.*\n)+)", text):
        for row in rows.splitlines():
            promise, _conditions, checks, _result = row[2:].split(" | ")
            names = re.findall(r"`(test_\w+)`(?! for its rules)", checks)
            tests = {name for name in names if not table.locate(name).startswith("tests/external")}
            found.append((re.sub(r"\[(.*?)\]\(.*?\)", r"\1", promise), tests))
    return found


def test_each_promise_and_each_of_its_tests_has_a_fault() -> None:
    unused = {fault for fault in table.load() if fault.tests}
    for promise, tests in promises():
        own = {f for f in unused if promise.startswith(f.origin) and tests.issuperset(f.tests)}
        assert own, f"add a fault to promises.toml, and name its test on the page: {promise}"
        assert {test for fault in own for test in fault.tests} == tests, promise
        unused -= own
    assert not [fault.name for fault in unused], "the page lacks their promises or their tests"


@pytest.mark.parametrize(
    ("module", "code", "counts"),
    [
        ("tests.test_a", "assert False", True),
        ("tests.test_a", "with pytest.raises(KeyError): pass", True),
        ("raftify.testing.invariants.log", "assert False", True),
        ("raftify.raft.sessions", "assert False", False),
        ("tests.test_a", "import missing_module", False),
        ("tests.test_a", "raise TimeoutError", False),
        ("tests.support.plugins.time_limit", "pytest.fail('too slow')", False),
    ],
)
def test_only_an_assertion_of_a_test_finds_a_fault(module: str, code: str, counts: bool) -> None:
    with pytest.raises((Exception, pytest.fail.Exception)) as raised:
        exec(code, {"__name__": module, "pytest": pytest})
    assert hunt.is_assertion(raised.value) is counts


def test_the_page_keeps_each_result_and_counts_only_the_current_ones(tmp_path: Path) -> None:
    faults, path = [*table.load()[:4], *table.load(["promises"])[:2]], tmp_path / "page.md"
    verdicts = {
        faults[0].name: Verdict("new", 7, "node error: NoLeader"),
        faults[1].name: Verdict("new", tried=10),
        faults[2].name: Verdict("old+", 1, "timeout"),
        faults[4].name: Verdict("new", kind="AssertionError"),
        faults[5].name: Verdict("new"),
    }
    page.write(path, faults, verdicts, "new")
    assert page.read(path) == verdicts
    assert "new, 2 were found,\n2 were not found, and 2 were not tested" in path.read_text()
    assert "| old+ (earlier) |" in path.read_text()
