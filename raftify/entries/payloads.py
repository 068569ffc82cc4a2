"""Checks the data that a program passes to `Raft` or to the client, before anything is sent.

`payload` returns the bytes of a proposal, a query or a request. It accepts bytes, a `bytearray`, a
`memoryview`, or an `AbstractLogEntry`, which it encodes. A wrong type raises TypeError. The size
of a payload is not checked here.

`only_results` turns the errors of single entries into the error of `propose_many`.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from raftify.entries.base import AbstractLogEntry
from raftify.entries.outcomes import for_caller
from raftify.entries.typed import decode_result, result_codec
from raftify.errors import ConfigError, LocalApplyPending, OutcomeUnknown, RaftifyError, RejectEntry
from raftify.wire.raft_service_pb2 import ProposeArgs


def payload(data: object, what: str = "a proposal") -> bytes:
    """Return the bytes of a proposal or query. Exceptions of an entry's `encode` are not caught.

    Raises:
        TypeError: `data` is neither bytes nor an `AbstractLogEntry`.
    """
    if type(data) is bytes:
        return data
    if isinstance(data, ProposeArgs):  # as in raftify for Rust
        if data.timeout_ms:
            raise ConfigError("timeout_ms is only for the generated stub: pass `timeout` instead")
        if data != ProposeArgs(msg=data.msg):
            raise ConfigError("a tag is only for the generated stub: `propose` creates one itself")
        return data.msg
    encoded = data
    if isinstance(data, AbstractLogEntry):
        result_codec(data)  # an invalid type must raise before the entry has an effect
        encoded = data.encode()
        if type(encoded) is bytes:
            return encoded
    if isinstance(encoded, bytes | bytearray | memoryview):
        return bytes(encoded)
    if encoded is not data:
        raise TypeError(
            f"{type(data).__name__}.encode must return bytes, not {type(encoded).__name__}"
        )
    raise TypeError(
        f"{what} must be bytes or an AbstractLogEntry, not {type(data).__name__}: encode it first"
    )


def payloads(requests: Sequence[object]) -> list[bytes]:
    """Return the bytes of several proposals; see `payload`."""
    return [item if type(item) is bytes else payload(item) for item in requests]


def decode_results(requests: Sequence[object], outcomes: list[Any]) -> None:
    """Decode the outcomes of those `requests` that are entries, and each rejection, in place."""
    for position, request in enumerate(requests):
        if type(outcome := outcomes[position]) is RejectEntry:
            outcomes[position] = for_caller(outcome)
        elif isinstance(request, AbstractLogEntry):
            try:
                if isinstance(outcome, LocalApplyPending):
                    outcome.result = decode_result(request, outcome.result)
                elif isinstance(outcome, bytes):
                    outcomes[position] = decode_result(request, outcome)
            except OutcomeUnknown as error:
                outcomes[position] = error


def only_results(outcomes: list[Any]) -> list[Any]:
    """Return the results of several proposals, or raise an error that is true for all of them.

    The error of one entry can be wrong for the call. After `Rejected`, a program may repeat the
    call, and would then apply the successful entries twice.
    """
    errors = [outcome for outcome in outcomes if isinstance(outcome, RaftifyError)]
    if not errors:
        return outcomes
    first = errors[0]
    is_common = all(type(outcome) is type(first) for outcome in outcomes)
    if is_common and isinstance(first, LocalApplyPending):
        raise LocalApplyPending(str(first), result=[vars(error)["result"] for error in errors])
    if is_common or all(isinstance(outcome, RejectEntry) for outcome in outcomes):
        raise first
    raise OutcomeUnknown(
        f"{len(errors)} of {len(outcomes)} entries have failed, and the others have taken effect. "
        "Pass return_exceptions=True to get the outcome of each entry. The first failure is that "
        f"of data[{outcomes.index(first)}], {type(first).__name__}: {first}"
    ) from first
