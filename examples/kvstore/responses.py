"""The HTTP responses for the results of the state machine."""

from __future__ import annotations

from http import HTTPStatus
from typing import Final

from starlette.responses import JSONResponse, Response

from examples.kvstore.commands import Result

#: The response header with the HTTP address of the leader.
LEADER_HEADER: Final = "Kvstore-Leader"

#: The status of each error that the state machine returns.
ERROR_STATUS: Final = {
    "ValueTooLarge": HTTPStatus.BAD_REQUEST,
    "SessionExpired": HTTPStatus.CONFLICT,
    "StaleWrite": HTTPStatus.CONFLICT,
}


def result_response(result: Result) -> Response:
    """Return the response for the result of a log entry."""
    status = ERROR_STATUS[str(result["error"])] if "error" in result else HTTPStatus.OK
    return JSONResponse(result, status_code=status)
