"""The faults of `make mutants` match the source. CI does not apply them.

Each promise of the page "Guarantees" has a fault, which names the tests of that promise.
"""

from __future__ import annotations

import re

from scripts.mutation.table import ROOT, load, locate
from tests.robustness.simulation.kinds import KINDS

PAGE = "docs/reference/guarantees.md"


def promises() -> list[str]:
    """Return each promise without its links. A promise is the bold start of a paragraph."""
    text = (ROOT / PAGE).read_text(encoding="utf-8")
    text = re.sub(r"(?s)\[([^]]*)\]\(.*?\)", r"\1", text)
    return [" ".join(bold.split()) for bold in re.findall(r"(?s)\n\n\*\*(.*?)\*\*", text)]


def test_each_fault_matches_the_source() -> None:
    faults = load()
    assert len({fault.name for fault in faults}) == len(faults) > 0
    assert {fault.run for fault in faults if fault.run} == KINDS.keys()
    for fault in faults:
        fault.modified_sources(ROOT)


def test_each_promise_has_a_fault() -> None:
    unused = set(load(["promises"]))
    for promise in promises():
        own = {fault for fault in unused if promise.startswith(fault.origin)}
        assert own, f"add a fault to promises.toml: {promise}"
        unused -= own
    assert not [fault.name for fault in unused], "the page lacks their promises"


def test_the_tests_of_each_fault_exist() -> None:
    for fault in load():
        for test in fault.tests:
            locate(test)
