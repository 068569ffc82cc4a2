"""Scenarios for each invariant: valid ones and violations.

Each module has the scenarios for the module of the same name in `raftify.testing.invariants`.
Importing a module registers its scenarios in `VALID` and `VIOLATIONS`.
"""

from tests.testing.invariant_scenarios import (
    durability,
    elections,
    log,
    membership,
    reads,
    state_machine,
)
from tests.testing.invariant_scenarios.base import VALID, VIOLATIONS, Scenario

__all__ = [
    "VALID",
    "VIOLATIONS",
    "Scenario",
    "durability",
    "elections",
    "log",
    "membership",
    "reads",
    "state_machine",
]
