"""Admits a `Correction` only from an administrator, and names each change in the member's log.

The leader can fail after it has appended the change, and before it learns the result. So it logs
the request before the transaction runs, and logs the result in a second line. A repetition after a
lost response has these lines, too, although it only gets the stored result.

Invariants:

- Only `admit_correction` queues a request that the executor runs as a correction.
- The log has the caller, the field and the key, but no value.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from functools import partial

from raftify.errors import PermissionDenied, RaftifyError, Rejected
from raftify.errors.text import short_line
from raftify.objects.leader.corrections.messages import Corrected, Correction, place_of_record
from raftify.objects.prefixes import CORRECTION_PREFIX
from raftify.raft.service import Caller, split_request


def admit_correction(
    data: bytes,
    caller: Caller,
    shape: bytes | None,
    queue: Callable[[bytes, Caller], asyncio.Future[bytes]],
    logger: logging.Logger,
) -> asyncio.Future[bytes]:
    """Pass a request that begins with `CORRECTION_PREFIX` to `queue`, and return its future.

    Args:
        shape: the stored shape, with which the log shows the key.

    Raises:
        PermissionDenied, Rejected: the caller is no administrator, or the request is invalid.
    """
    if not caller.is_administrator:
        raise PermissionDenied(
            "only an administrator can replace or delete a record: use a certificate with "
            "`--role admin`, or the secret"
        )
    request = data.removeprefix(CORRECTION_PREFIX)
    parts = split_request(request)
    if parts is None:
        raise Rejected("invalid request for a record: it has no session")
    session_id, _, _, body = parts
    if not session_id:  # it only opens the session
        return queue(request, caller)
    correction = Correction.decode(body)
    future = queue(request, caller)
    # A request that is refused at once, for example during an upgrade, is repeated many times.
    if not correction.is_trial and not future.done():
        name = f"the administrator {caller.name}" if caller.name else "an administrator"
        action = "delete" if correction.value is None else "write"
        place = short_line(place_of_record(shape, correction.field, correction.key), 2000)
        logger.warning("%s asks to %s the record %s", short_line(name), action, place)
        future.add_done_callback(partial(_log_result, logger, place))
    return future


def _log_result(logger: logging.Logger, place: str, future: asyncio.Future[bytes]) -> None:
    if future.cancelled() or (future.exception() and not isinstance(future.exception(), Rejected)):
        logger.warning("it is unknown whether the administrator has changed the record %s", place)
        return
    try:
        has_effect = Corrected.decode(future.result()).has_effect
    except RaftifyError:  # its text can quote the value
        has_effect = False
    verb = "has changed" if has_effect else "has not changed"
    logger.warning("the administrator %s the record %s", verb, place)
