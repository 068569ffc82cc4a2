"""The HTTP responses for the results of the state machine."""

from __future__ import annotations

import json
from http import HTTPStatus
from typing import Final

from starlette.responses import JSONResponse, Response

#: The response header with the HTTP address of the leader.
LEADER_HEADER: Final = "Kvstore-Leader"

#: The status of each error that the state machine returns.
ERROR_STATUS: Final = {
    "BadCommand": HTTPStatus.BAD_REQUEST,
    "ValueTooLarge": HTTPStatus.BAD_REQUEST,
    "SessionExpired": HTTPStatus.CONFLICT,
    "StaleWrite": HTTPStatus.CONFLICT,
}


def result_response(data: bytes) -> Response:
    """Return the result of a log entry, which the state machine has encoded as JSON."""
    result = json.loads(data)
    status = ERROR_STATUS[result["error"]] if "error" in result else HTTPStatus.OK
    return JSONResponse(result, status_code=status)
