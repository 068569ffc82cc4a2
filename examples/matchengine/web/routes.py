"""The HTTP API. Request and response bodies are JSON. Every node accepts every request."""

from __future__ import annotations

from http import HTTPStatus
from typing import Any, Final

from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from examples.matchengine.engine.orders import CancelOrder
from examples.matchengine.engine.results import Reason, Rejected, decode_result
from examples.matchengine.machine import MatchMachine
from examples.matchengine.queries import MAX_NUMBER, check_options, int_option, run_query
from examples.matchengine.views import NotFound
from examples.matchengine.web.stream import TooManyStreams, TradeStreams
from examples.matchengine.web.validation import (
    MAX_BODY_BYTES,
    InvalidOrder,
    parse_json,
    parse_order,
    parse_orders,
)
from examples.support.web import error_response, handle_http_exception, handle_raft_error, read_body
from raftify import Raft
from raftify.errors import RaftifyError

#: The status of rejected commands. All other reasons have the status 422.
REASON_STATUS: Final = {
    Reason.ID_IN_USE: HTTPStatus.CONFLICT,
    Reason.NOT_OPEN: HTTPStatus.CONFLICT,
    Reason.UNKNOWN_ORDER: HTTPStatus.NOT_FOUND,
    Reason.TOO_MANY_OPEN_ORDERS: HTTPStatus.SERVICE_UNAVAILABLE,
    Reason.TOO_MANY_SYMBOLS: HTTPStatus.SERVICE_UNAVAILABLE,
}


class MatchApi:
    """The HTTP API of one node."""

    def __init__(self, raft: Raft[MatchMachine], streams: TradeStreams) -> None:
        self._raft = raft
        self._streams = streams

    def create_app(self) -> Starlette:
        return Starlette(
            routes=[
                Route("/orders", self.place_orders, methods=["POST"]),
                Route("/orders/{id}", self.cancel_order, methods=["DELETE"]),
                Route("/orders/{id}", self.get_order),
                Route("/book/{symbol}", self.get_book),
                Route("/trades", self.get_trades),
                Route("/trades/stream", self.stream_trades),
                Route("/symbols", self.get_symbols),
                Route("/status", self.get_status),
            ],
            exception_handlers={
                HTTPException: handle_http_exception,
                RaftifyError: handle_raft_error,
                InvalidOrder: handle_error,
                NotFound: handle_error,
                TooManyStreams: handle_error,
                ValueError: handle_error,
            },
        )

    async def place_orders(self, request: Request) -> Response:
        """Place one order, or a list of orders."""
        value = parse_json(await read_body(request, MAX_BODY_BYTES))
        if not isinstance(value, list):
            return result_response(await self._raft.propose(parse_order(value)))
        results = await self._raft.propose_many(parse_orders(value), return_exceptions=True)
        return JSONResponse([result_as_json(result) for result in results])

    async def cancel_order(self, request: Request) -> Response:
        order_id = request.path_params["id"]
        if not order_id.isascii() or len(order_id) > 255:
            raise InvalidOrder("the order id must be a short ASCII string")
        return result_response(await self._raft.propose(CancelOrder(order_id)))

    async def get_order(self, request: Request) -> Response:
        return await self._query("order", request, request.path_params["id"])

    async def get_book(self, request: Request) -> Response:
        return await self._query("book", request, request.path_params["symbol"])

    async def get_trades(self, request: Request) -> Response:
        return await self._query("trades", request)

    async def get_symbols(self, request: Request) -> Response:
        return await self._query("symbols", request)

    async def _query(self, kind: str, request: Request, key: str = "") -> Response:
        """Read from the state machine. Without ?local, wait until this node is up to date."""
        options = dict(request.query_params)
        stale = options.pop("local", None) is not None
        result = await self._raft.read(
            lambda machine: run_query(machine.engine, kind, key, options), stale=stale
        )
        return JSONResponse(result)

    async def stream_trades(self, request: Request) -> Response:
        """Send new trades as they happen, or all trades starting with the number ?from."""
        options = dict(request.query_params)
        check_options(options, frozenset({"from", "symbol", "local"}))
        number = int_option(options, "from", 0, 1, MAX_NUMBER) or None
        return await self._streams.response(number, options.get("symbol"), stale="local" in options)

    async def get_status(self, _request: Request) -> Response:
        metrics = self._raft.metrics()
        counts = await self._raft.read(engine_counts, stale=True)
        return JSONResponse(
            {
                "id": metrics.node_id,
                "leader_id": metrics.leader_id,
                "term": metrics.term,
                "applied": metrics.applied,
                "snapshot": metrics.snapshot,
                "voters": list(metrics.membership.conf_state.voters),
                **counts,
            }
        )


def engine_counts(machine: MatchMachine) -> dict[str, int]:
    engine = machine.engine
    return {
        "orders": engine.sequence,
        "open_orders": engine.open_orders,
        "trades": engine.trades.last,
        "symbols": len(engine.books),
    }


def result_response(data: bytes) -> Response:
    result = decode_result(data)
    status = HTTPStatus.OK
    if isinstance(result, Rejected):
        status = REASON_STATUS.get(result.reason, HTTPStatus.UNPROCESSABLE_ENTITY)
    return JSONResponse(result.as_json(), status_code=status)


def result_as_json(result: bytes | RaftifyError) -> dict[str, Any]:
    if isinstance(result, RaftifyError):
        return {"error": type(result).__name__, "message": str(result)}
    return decode_result(result).as_json()


async def handle_error(_request: Request, error: Exception) -> Response:
    if isinstance(error, NotFound):
        return error_response("NotFound", str(error), HTTPStatus.NOT_FOUND)
    if isinstance(error, TooManyStreams):
        return error_response("TooManyStreams", str(error), HTTPStatus.SERVICE_UNAVAILABLE)
    kind = "InvalidOrder" if isinstance(error, InvalidOrder) else "BadRequest"
    return error_response(kind, str(error), HTTPStatus.BAD_REQUEST)
