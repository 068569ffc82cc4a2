"""The faults of `make mutants` match the source. CI does not apply them.

Each promise of the page "Guarantees" has a fault, and so has each test that the page names for it.
"""

from __future__ import annotations

import re

from scripts.mutation import table
from tests.robustness.simulation.kinds import KINDS


def test_each_fault_matches_the_source() -> None:
    faults = table.load()
    assert len({fault.name for fault in faults}) == len(faults) > 0
    assert {fault.run for fault in faults if not fault.tests} == KINDS.keys()
    for fault in faults:
        fault.modified_sources(table.ROOT)


def promises() -> list[tuple[str, set[str]]]:
    """Return each promise without its links, and its tests that need no external programs.

    A test "for its rules" checks another test instead of the package, so it has no fault either.
    """
    text = (table.ROOT / "docs/explanation/guarantees.md").read_text(encoding="utf-8")
    found = []
    for rows in re.findall(r"(?m)^\| Promise \|.*\n.*\n((?:\|.*\n)+)", text):
        for row in rows.splitlines():
            promise, _conditions, checks = row[2:].split(" | ")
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
