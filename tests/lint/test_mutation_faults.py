"""The faults of `make sim KIND=mutants` match the source. That run takes hours, so it is rare."""

from __future__ import annotations

from scripts.mutation import table


def test_each_fault_matches_the_source() -> None:
    faults = table.load(table.ROOT / "scripts/mutation/faults")
    assert faults
    for fault in faults:
        fault.modified_sources(table.ROOT)  # raises InvalidFault
