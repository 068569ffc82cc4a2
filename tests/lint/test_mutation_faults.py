"""The faults of `make mutants` match the source. CI does not apply them.

Each promise of the page "Guarantees" has a fault, which names the tests of that promise.
"""

from __future__ import annotations

import re

from scripts.mutation.table import FRAMEWORK, ROOT, Distribution

PAGE = "docs/explanation/guarantees.md"


def check_sources(distribution: Distribution) -> None:
    faults = distribution.load()
    assert len({fault.name for fault in faults}) == len(faults) > 0
    assert {fault.run for fault in faults if not fault.tests} == distribution.kinds.keys()
    for fault in faults:
        fault.modified_sources(ROOT)


def promises(page: str) -> list[str]:
    """Return each promise without its links."""
    text = (ROOT / page).read_text(encoding="utf-8")
    text = re.sub(r"\[(.*?)\]\(.*?\)", r"\1", text)
    tables = re.findall(r"(?m)^\| Promise \|.*\n.*\n((?:\|.*\n)+)", text)
    return [row[2:].partition(" | ")[0] for rows in tables for row in rows.splitlines()]


def check_promises(distribution: Distribution, page: str) -> None:
    """Each promise of `page` has a fault. An add-on can also break a promise of the framework."""
    unused = set(distribution.load(["promises"]))
    for promise in promises(page):
        own = {fault for fault in unused if promise.startswith(fault.origin)}
        assert own, f"add a fault to promises.toml: {promise}"
        unused -= own
    for promise in promises(PAGE):
        unused -= {fault for fault in unused if promise.startswith(fault.origin)}
    assert not [fault.name for fault in unused], "the page lacks their promises"


def check_tests(distribution: Distribution) -> None:
    for fault in distribution.load():
        for test in fault.tests:
            distribution.locate(test)


def test_each_fault_matches_the_source() -> None:
    check_sources(FRAMEWORK)


def test_each_promise_has_a_fault() -> None:
    check_promises(FRAMEWORK, PAGE)


def test_the_tests_of_each_fault_exist() -> None:
    check_tests(FRAMEWORK)
