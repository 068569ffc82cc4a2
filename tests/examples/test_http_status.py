"""The HTTP status codes of raftify's errors in the examples."""

from __future__ import annotations

import inspect
from http import HTTPStatus

import pytest

from examples.support.http_status import http_status
from raftify import errors
from raftify.errors import OutcomeUnknown, RaftifyError, Rejected

ALL_ERRORS = [
    kind
    for _, kind in inspect.getmembers(errors, inspect.isclass)
    if issubclass(kind, RaftifyError)
]


@pytest.mark.parametrize("kind", ALL_ERRORS, ids=lambda kind: kind.__name__)
def test_the_status_shows_whether_the_request_had_an_effect(kind: type[RaftifyError]) -> None:
    """Only errors with an unknown outcome have the status 504."""
    status = http_status(kind("message"))
    assert (status is HTTPStatus.GATEWAY_TIMEOUT) == issubclass(kind, OutcomeUnknown)
    if issubclass(kind, errors.QueryFailed | errors.ApplyFailed):
        assert status is HTTPStatus.INTERNAL_SERVER_ERROR
    elif issubclass(kind, Rejected):
        assert status in {
            HTTPStatus.SERVICE_UNAVAILABLE,
            HTTPStatus.CONFLICT,
            HTTPStatus.INSUFFICIENT_STORAGE,
            HTTPStatus.REQUEST_ENTITY_TOO_LARGE,
        }


def test_common_errors() -> None:
    assert http_status(errors.ProposalTooLarge("")) is HTTPStatus.REQUEST_ENTITY_TOO_LARGE
    assert http_status(errors.QuotaExceeded("")) is HTTPStatus.INSUFFICIENT_STORAGE
    assert http_status(errors.NoLeader("")) is HTTPStatus.SERVICE_UNAVAILABLE
    assert http_status(errors.ConfigError("")) is HTTPStatus.BAD_REQUEST
