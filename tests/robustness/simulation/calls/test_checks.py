"""The invariants of the kind `calls` refuse each wrong history. Its seeds are recorded ones."""

from __future__ import annotations

import pytest

from raftify.errors import NoLeader, OutcomeUnknown, Overloaded, RaftifyError, ResultLost
from raftify.testing import CheckFailed
from tests.robustness.simulation.calls.callers import TIMEOUT, Record
from tests.robustness.simulation.calls.checks import AppliedLog, check_effects, check_errors
from tests.robustness.simulation.calls.ledgers import Kind, Pay

pytestmark = pytest.mark.slow


def record(number: int, outcome: int | RaftifyError, **fields: int) -> Record:
    return Record(Pay("a", number, Kind.GOOD, ""), 0.0, TIMEOUT, outcome=outcome, **fields)


@pytest.mark.parametrize(
    ("records", "logged", "problem"),
    [
        ([record(1, 1)], [1, 1], "repeats call 1"),
        ([record(1, 2), record(2, 1)], [2, 1], "call 1 of a after call 2"),
        ([record(1, 2)], [1], "`apply` has returned 1"),
        ([record(1, 1)], [], "`apply` has returned None"),
        ([record(1, NoLeader("no leader"))], [1], "had no effect"),
        ([record(1, ResultLost("lost"))], [], "but it has not"),
        ([record(1, 1, term=2)], [1], "for another term"),
        ([record(1, OutcomeUnknown("lost"), batch=1), record(2, 1, batch=1)], [2], "hole"),
        ([record(1, OutcomeUnknown("lost"))], [1], "without a documented reason"),
        ([record(1, OutcomeUnknown("lost"), term=2)], [], "without a documented reason"),
        ([record(1, Overloaded("full"), is_impatient=True)], [], "without a documented reason"),
    ],
)
def test_a_wrong_history_is_refused(records: list[Record], logged: list[int], problem: str) -> None:
    log = AppliedLog()
    log.calls = {index: (("a", number), 1) for index, number in enumerate(logged)}

    def check() -> None:
        terms = log.terms()
        check_effects(records, terms, [*terms])
        check_errors(records, losses=[])

    with pytest.raises(CheckFailed, match=problem):
        check()
