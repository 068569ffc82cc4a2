"""The decisions of `Approvals`, one at a time. tests/core/model combines them in all orders."""

from __future__ import annotations

import pytest

from raftify.errors import InvariantViolation
from raftify.node.shared.approvals import Action, Approvals, Command, Report, Stage

#: The terms of the entries from index 1 on.
TERMS = (1, 1, 2, 2, 3, 3)
OWN, INHERITED = 6, 2


def term_at(index):
    return TERMS[index - 1]


def leader(failed=0):
    """Return the leader of term 3, which has processed the whole log."""
    approvals = Approvals()
    approvals.on_progress(3, len(TERMS), is_leader=True)
    if failed:
        approvals.on_failed(failed, was_approved=False)
    return approvals


def rejecting():
    approvals = leader(OWN)
    approvals.review(term_at)
    return approvals


def counting():
    approvals = leader()
    approvals.on_report(Report(OWN))
    approvals.on_failed(OWN, was_approved=True)
    return approvals


# -- the table of transitions ---------------------------------------------------------------


def test_a_failure_lowers_the_limit():
    assert leader().limit == OWN
    approvals = leader(INHERITED)
    assert approvals.failures == {INHERITED: Stage.UNDECIDED}
    assert approvals.limit == INHERITED - 1


def test_an_approved_entry_counts_even_for_an_operator():
    approvals = counting()
    assert approvals.review(term_at, overruled=OWN) == []
    assert approvals.failures == {OWN: Stage.COUNTS}


def test_a_leader_rejects_an_entry_of_its_term_alone_and_once():
    approvals = leader(OWN)
    assert approvals.review(term_at) == [Command(Action.REJECT, OWN)]
    assert approvals.review(term_at) == []
    assert approvals.failures == {OWN: Stage.REJECTING}


def test_an_inherited_entry_waits_for_each_term_from_its_own_on():
    approvals = leader(INHERITED)
    approvals.on_report(Report(1, (1,)))
    assert approvals.review(term_at) == []
    approvals.on_report(Report(0, (2,)))
    assert approvals.review(term_at) == [Command(Action.REJECT, INHERITED)]


def test_an_operator_overrules_the_open_terms_of_one_entry():
    approvals = leader(INHERITED)
    assert approvals.review(term_at, overruled=OWN) == []
    assert approvals.review(term_at, overruled=INHERITED) == [Command(Action.REJECT, INHERITED)]


def test_an_entry_that_another_leader_has_applied_is_tried_again():
    approvals = leader(INHERITED)
    approvals.on_report(Report(INHERITED, (1, 2)))
    assert approvals.review(term_at) == [Command(Action.RETRY, INHERITED)]
    assert (approvals.failures, approvals.limit) == ({}, OWN)


def test_a_refused_rejection_is_repeated():
    approvals = rejecting()
    approvals.on_rejection_lost(OWN)
    assert approvals.review(term_at) == [Command(Action.REJECT, OWN)]


def test_a_new_term_ends_a_rejection():
    approvals = rejecting()
    approvals.on_progress(4, OWN, is_leader=False)
    assert approvals.review(term_at, overruled=OWN) == []
    assert approvals.failures == {OWN: Stage.UNDECIDED}


@pytest.mark.parametrize("make", [lambda: leader(OWN), rejecting, counting])
def test_a_committed_rejection_or_a_snapshot_ends_each_stage(make):
    rejected, restored = make(), make()
    rejected.on_rejected(OWN)
    restored.on_applied(OWN, 3)
    assert rejected.failures == restored.failures == {}


def test_an_event_outside_the_table_is_an_error():
    with pytest.raises(InvariantViolation):
        leader(OWN).on_failed(OWN, was_approved=False)
    with pytest.raises(InvariantViolation):
        leader().on_rejection_lost(OWN)


# -- terms ----------------------------------------------------------------------------------


def test_a_leader_without_a_quorum_continues_until_the_next_term():
    approvals = leader()
    approvals.on_progress(3, OWN, is_leader=False)
    assert (approvals.limit, approvals.report()) == (OWN, Report())
    approvals.on_progress(4, OWN, is_leader=False)
    assert (approvals.limit, approvals.report()) == (0, Report(0, (3,)))


def test_no_term_is_reported_during_a_batch_beyond_the_approved_entries():
    approvals = Approvals()
    approvals.on_report(Report(4, (3,)))
    assert approvals.report(busy_until=5) == Report(4)
    assert approvals.report(busy_until=4) == Report(4, (3,))


def test_an_applied_entry_prunes_only_the_earlier_terms():
    approvals = Approvals()
    approvals.on_report(Report(0, (1, 2, 3)))
    approvals.on_applied(3, 2)
    assert approvals.report() == Report(3, (2, 3))


def test_many_terms_in_a_row_stay_closed_until_an_entry_is_applied():
    approvals = Approvals()
    for term in range(1, 101):  # each term has one entry
        approvals.on_progress(term, term, is_leader=True)
    assert approvals.open_terms(1, lambda index: index) == []
    assert approvals.report() == Report(0, tuple(range(1, 100)))
    approvals.on_applied(100, 100)
    assert approvals.report() == Report(100)


@pytest.mark.parametrize(("index", "terms"), [(1, [1, 2]), (2, [1, 2]), (3, [2]), (5, [])])
def test_the_open_terms_begin_at_the_entry(index, terms):
    assert leader().open_terms(index, term_at) == terms


# -- followers ------------------------------------------------------------------------------


def limit_after(approvals, *, offered, processed):
    approvals.on_approval(offered)
    approvals.on_progress(1, processed, is_leader=False)
    return approvals.limit


def test_a_follower_uses_an_approval_only_when_it_has_processed_all_its_entries():
    approvals = Approvals()
    assert limit_after(approvals, offered=10, processed=9) == 0
    assert limit_after(approvals, offered=5, processed=12) == 10


def test_a_follower_that_never_reaches_the_newest_approval_uses_an_earlier_one():
    approvals = Approvals()
    limits = [limit_after(approvals, offered=i + 15, processed=i) for i in range(0, 50, 10)]
    assert limits == [0, 0, 15, 15, 35]


def test_a_report_allows_no_entry_on_a_follower():
    approvals = Approvals()
    approvals.on_report(Report(8))  # entry 7 can have a rejection after entry 8
    assert limit_after(approvals, offered=0, processed=8) == 0


def test_a_restarted_node_replays_its_processed_entries_without_a_leader():
    approvals = Approvals()
    approvals.on_start(5)
    assert [limit_after(approvals, offered=0, processed=i) for i in (3, 9)] == [3, 5]


def test_a_leader_closes_a_term_in_which_it_has_applied_nothing():
    approvals = Approvals()
    approvals.on_progress(3, 5, is_leader=False, was_elected=True)
    assert (approvals.limit, approvals.report().closed_terms) == (0, ())
    approvals.on_progress(4, 5, is_leader=False)
    assert approvals.report().closed_terms == (3,)


def test_a_leader_applies_no_held_entry_before_a_further_entry() -> None:
    approvals = Approvals()
    approvals.on_progress(3, 9, is_leader=True)
    approvals.on_rejected(7, waits_at=10)
    approvals.on_progress(3, 10, is_leader=True)
    assert approvals.limit == 7
    assert not approvals.must_resume(10)
    approvals.on_applied(7, 3)
    assert approvals.must_resume(10)
    assert not approvals.must_resume(11)
    approvals.on_progress(3, 11, is_leader=True)
    assert approvals.limit == 11


@pytest.mark.parametrize(("waits_at", "terms"), [(10, []), (0, [3])], ids=["waits", "format 2"])
def test_only_a_rejection_that_waits_closes_its_term(waits_at: int, terms: list[int]) -> None:
    approvals = Approvals()
    approvals.on_rejected(7, waits_at)
    approvals.on_progress(4, 11, is_leader=True)
    assert approvals.open_terms(8, lambda index: 3 if index <= 10 else 4) == terms
