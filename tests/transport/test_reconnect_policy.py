"""The rules for reconnects: delays, the queue, and what is logged and reported."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from raftify.errors import PeerRejected, PermissionDenied
from raftify.transport.outgoing.peer_stream import Reaction, ReconnectPolicy

NONE = (0, 0)
SHORT = (0.05, 0.25)
LONG = (0.8, 1.2)


def test_a_lost_stream_is_opened_again_at_once_but_only_once_a_second() -> None:
    policy = ReconnectPolicy()
    assert [policy.on_connection_lost(now).delay for now in range(3)] == [NONE, SHORT, SHORT]
    delays = []
    for now in (5, 5.5, 6):
        policy.on_connected()
        delays.append(policy.on_connection_lost(now).delay)
    assert delays == [NONE, SHORT, NONE]


def test_a_peer_is_down_from_the_second_failure_for_a_second() -> None:
    policy = ReconnectPolicy()
    reports = [policy.on_connection_lost(now).report_down for now in (10, 10, 10.5, 11.1)]
    assert reports == [False, True, True, False]


def test_a_peer_that_answers_is_not_down() -> None:
    policy = ReconnectPolicy()
    policy.on_connection_lost(0)
    reactions = [
        policy.on_refused(PermissionDenied("not a member yet"), 0),
        policy.on_refused(PeerRejected("another cluster"), 0),
        policy.on_tls_failure("expired", 0),
        policy.on_stream_error("damaged", 0),
    ]
    assert not any(reaction.report_down for reaction in reactions)


def test_the_queue_survives_an_outage_of_one_second() -> None:
    policy = ReconnectPolicy()
    cleared = [policy.on_connection_lost(now).clear_queue for now in (10, 11, 11.1, 12)]
    assert cleared == [False, False, True, True]
    policy.on_connected()
    assert not policy.on_connection_lost(13).clear_queue


def test_each_outage_is_logged_once() -> None:
    policy = ReconnectPolicy()
    states = [policy.is_connected]
    assert [policy.on_connection_lost(now).log for now in (0, 1, 100)] == [True, False, False]
    states.append(policy.is_connected)
    policy.on_connected()
    assert [*states, policy.is_connected] == [True, False, True]
    assert policy.on_connection_lost(101).log


def test_failures_and_dropped_messages_share_the_limit_for_reports() -> None:
    policy = ReconnectPolicy()
    assert policy.on_connection_lost(0).report_unreachable
    assert not policy.may_report_unreachable(0.1)
    assert not policy.on_stream_error("damaged", 0.2).report_unreachable
    assert policy.may_report_unreachable(0.25)
    assert not policy.on_connection_lost(0.4).report_unreachable
    assert policy.on_refused(PeerRejected("no"), 0.5).report_unreachable


def test_a_rejection_clears_the_queue_and_gets_no_long_delay() -> None:
    """The peer may restart with an empty directory, and then listens only for a short time."""
    error = PeerRejected("another cluster")
    expected = Reaction((0.2, 0.25), clear_queue=True, report_unreachable=True, rejection=error)
    assert ReconnectPolicy().on_refused(error, 0) == expected


def test_a_tls_failure_clears_the_queue_and_gets_the_long_delay() -> None:
    expected = Reaction(LONG, clear_queue=True, report_unreachable=True, log=True)
    assert ReconnectPolicy().on_tls_failure("expired", 0) == expected


Report = Callable[[ReconnectPolicy, str, float], bool]
REPORTS: dict[str, Report] = {
    "TLS failure": lambda policy, text, now: policy.on_tls_failure(text, now).log,
    "stream error": lambda policy, text, now: policy.on_stream_error(text, now).log,
}


@pytest.mark.parametrize("kind", REPORTS)
def test_an_unchanged_error_is_logged_once_a_minute(kind: str) -> None:
    policy = ReconnectPolicy()
    events = [("a", 0), ("a", 1), ("a", 60), ("a", 61), ("b", 62), ("b", 63)]
    reported = [REPORTS[kind](policy, text, now) for text, now in events]
    assert reported == [True, False, False, True, True, False]


@pytest.mark.parametrize("kind", REPORTS)
def test_an_accepted_stream_ends_the_repetition_except_of_stream_errors(kind: str) -> None:
    policy = ReconnectPolicy()
    REPORTS[kind](policy, "a", 0)
    policy.on_connected()
    assert REPORTS[kind](policy, "a", 1) == (kind != "stream error")


def test_each_rejection_is_reported() -> None:
    policy, error = ReconnectPolicy(), PeerRejected("another cluster")
    assert [policy.on_refused(error, now).rejection for now in (0, 1, 2)] == [error] * 3


def test_a_denial_is_a_lost_connection_until_it_lasts_for_a_second() -> None:
    policy, error = ReconnectPolicy(), PermissionDenied("not a member yet")
    reactions = [policy.on_refused(error, now) for now in (0, 1, 1.5, 2)]
    assert [each.rejection for each in reactions] == [None, None, error, error]
    assert [each.clear_queue for each in reactions] == [False, False, True, True]
    assert [each.delay for each in reactions] == [NONE, SHORT, SHORT, SHORT]


def test_only_repeated_stream_errors_get_the_long_delay() -> None:
    policy, reactions = ReconnectPolicy(), []
    for now in (0, 4, 8, 13):
        reactions.append(policy.on_stream_error("damaged", now))
        policy.on_connected()
    assert [each.delay for each in reactions] == [SHORT, LONG, LONG, SHORT]
    assert all(each.clear_queue for each in reactions)


def test_a_lost_connection_ends_a_series_of_stream_errors() -> None:
    policy = ReconnectPolicy()
    policy.on_stream_error("damaged", 0)
    policy.on_connected()
    had_errors = policy.has_stream_errors
    policy.on_connection_lost(1)
    assert (had_errors, policy.has_stream_errors) == (True, False)
    assert policy.on_stream_error("damaged", 2).log
