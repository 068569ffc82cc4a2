"""HTTP status codes for the errors of raftify. They show the client whether it can retry."""

from __future__ import annotations

from http import HTTPStatus
from typing import Final

from raftify.errors import (
    ApplyFailed,
    ConfChangeRejected,
    ConfigError,
    JoinRejected,
    NodeStopped,
    OutcomeUnknown,
    PeerUnreachable,
    ProposalTooLarge,
    QueryFailed,
    QuotaExceeded,
    RaftifyError,
    Rejected,
    RejectEntry,
    SnapshotTemporarilyUnavailable,
)

#: The first matching class determines the status.
_STATUS: Final[tuple[tuple[type[RaftifyError], HTTPStatus], ...]] = (
    (ConfigError, HTTPStatus.BAD_REQUEST),
    (RejectEntry, HTTPStatus.CONFLICT),
    (ProposalTooLarge, HTTPStatus.REQUEST_ENTITY_TOO_LARGE),
    (QuotaExceeded, HTTPStatus.INSUFFICIENT_STORAGE),
    (ConfChangeRejected, HTTPStatus.CONFLICT),
    (JoinRejected, HTTPStatus.CONFLICT),
    # A retry would fail again.
    (ApplyFailed, HTTPStatus.INTERNAL_SERVER_ERROR),
    (QueryFailed, HTTPStatus.INTERNAL_SERVER_ERROR),
    # The request may have taken effect, or may still do so.
    (OutcomeUnknown, HTTPStatus.GATEWAY_TIMEOUT),
    # The request had no effect. The client can retry.
    (Rejected, HTTPStatus.SERVICE_UNAVAILABLE),
    (NodeStopped, HTTPStatus.SERVICE_UNAVAILABLE),
    (PeerUnreachable, HTTPStatus.SERVICE_UNAVAILABLE),
    (SnapshotTemporarilyUnavailable, HTTPStatus.SERVICE_UNAVAILABLE),
    (RaftifyError, HTTPStatus.INTERNAL_SERVER_ERROR),
)


def http_status(error: RaftifyError) -> HTTPStatus:
    return next(status for kind, status in _STATUS if isinstance(error, kind))
