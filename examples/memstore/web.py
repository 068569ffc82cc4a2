"""The HTTP API. Errors have a JSON body: {"error": "NoLeader", "message": "..."}."""

from __future__ import annotations

import json
import socket
from collections.abc import Awaitable, Callable
from http import HTTPStatus

from aiohttp import web

from raftify import Raft, errors

from .store import HashStore, SetCommand

#: Higher than raftify's own limit, so that the client receives the error of raftify.
MAX_BODY_BYTES = 64 << 20

RAFT = web.AppKey("raft", Raft[HashStore])
routes = web.RouteTableDef()
admin_routes = web.RouteTableDef()


async def serve_http(raft: Raft[HashStore], listener: socket.socket, *, is_protected: bool) -> None:
    """Serve the HTTP API until the node stops or the call is cancelled.

    `is_protected` says that the node has a secret or certificates. It then has no `admin_routes`,
    because these do not authenticate their callers.
    """
    app = web.Application(middlewares=[errors_as_json], client_max_size=MAX_BODY_BYTES)
    app[RAFT] = raft
    app.add_routes(routes)
    if not is_protected:
        app.add_routes(admin_routes)
    runner = web.AppRunner(app, access_log=None)
    await runner.setup()
    try:
        await web.SockSite(runner, listener).start()
        host, port = listener.getsockname()[:2]
        print(f"node {raft.get_id()} serves HTTP on http://{host}:{port}", flush=True)
        await raft.wait_until_stopped()
    finally:
        await runner.cleanup()


@web.middleware
async def errors_as_json(
    request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]
) -> web.StreamResponse:
    try:
        return await handler(request)
    except errors.RaftifyError as error:
        body = {"error": type(error).__name__, "message": str(error)}
        if isinstance(error, errors.NotLeader):
            body["leader_address"] = error.leader_address
        return web.json_response(body, status=http_status(error))
    except web.HTTPError as error:
        return error_response(error.reason.replace(" ", ""), error.text or "", error.status)


def http_status(error: errors.RaftifyError) -> HTTPStatus:
    """Return the status for an error. It shows the client whether it can retry."""
    match error:
        case errors.ConfigError() | errors.UnsupportedCommand():
            return HTTPStatus.BAD_REQUEST
        case errors.ProposalTooLarge():
            return HTTPStatus.REQUEST_ENTITY_TOO_LARGE
        case errors.RejectEntry() | errors.ConfChangeRejected():
            return HTTPStatus.CONFLICT
        case errors.ApplyFailed():  # a bug in `apply`, so a retry would fail again
            return HTTPStatus.INTERNAL_SERVER_ERROR
        case errors.OutcomeUnknown():  # the request may still take effect
            return HTTPStatus.GATEWAY_TIMEOUT
        case errors.Rejected() | errors.NodeStopped():  # the request had no effect
            return HTTPStatus.SERVICE_UNAVAILABLE
        case _:
            return HTTPStatus.INTERNAL_SERVER_ERROR


def error_response(kind: str, message: str, status: int) -> web.Response:
    return web.json_response({"error": kind, "message": message}, status=status)


@routes.get("/store/{key}")
async def get_value(request: web.Request) -> web.Response:
    """Return the value on this node, which may be old. With ?linearizable, return the latest."""
    key = request.match_info["key"]
    stale = "linearizable" not in request.query
    value = await request.app[RAFT].read(lambda store: store.get(key), stale=stale)
    if value is None:
        return error_response("NoSuchKey", f"key {key!r} does not exist", HTTPStatus.NOT_FOUND)
    return web.Response(text=value)


@routes.put("/store/{key}")
async def put_body(request: web.Request) -> web.Response:
    body = await request.read()
    try:
        value = body.decode()
    except UnicodeDecodeError:
        raise web.HTTPBadRequest(text="the value must be text in UTF-8") from None
    return await set_value(request, value)


@routes.put("/store/{key}/{value:.+}")
async def put_value(request: web.Request) -> web.Response:
    return await set_value(request, request.match_info["value"])


async def set_value(request: web.Request, value: str) -> web.Response:
    command = SetCommand(request.match_info["key"], value)
    result = await request.app[RAFT].propose(command)
    return web.Response(text=result, content_type="text/plain", charset="utf-8")


@routes.get("/leader")
async def get_leader(request: web.Request) -> web.Response:
    raft = request.app[RAFT]
    leader_id = raft.get_leader_id()
    leader = raft.get_peers().get(leader_id)
    return web.json_response(
        {
            "leader_id": leader_id,
            "raft_addr": leader.address if leader is not None else "",
            "is_leader": raft.is_leader(),
        }
    )


@routes.get("/peers")
async def get_peers(request: web.Request) -> web.Response:
    peers = request.app[RAFT].get_peers()
    return web.json_response({str(i): {"raft_addr": p.address} for i, p in peers.items()})


@routes.get("/debug")
async def debug(request: web.Request) -> web.Response:
    return web.json_response(
        text=json.dumps(request.app[RAFT].admin.inspect().as_dict(), indent=2) + "\n"
    )


# The following routes change the cluster. They accept only POST, because browsers and proxies send
# and repeat GET requests by themselves.


@admin_routes.post("/leave")
async def leave(request: web.Request) -> web.Response:
    raft = request.app[RAFT]
    await raft.leave()
    return web.json_response({"left": raft.get_id()})


@admin_routes.post("/snapshot")
async def create_snapshot(request: web.Request) -> web.Response:
    return web.json_response({"index": await request.app[RAFT].admin.make_snapshot()})


@admin_routes.post("/transfer_leader/{id}")
async def transfer_leader(request: web.Request) -> web.Response:
    text = request.match_info["id"]
    if not (text.isascii() and text.isdigit()):
        message = f"the node id must be a number, not {text!r}"
        return error_response("BadRequest", message, HTTPStatus.BAD_REQUEST)
    await request.app[RAFT].admin.transfer_leader(int(text))
    return web.json_response({"leader_id": int(text)})


@admin_routes.post("/campaign")
async def campaign(request: web.Request) -> web.Response:
    raft = request.app[RAFT]
    node_id, conf = raft.get_id(), raft.metrics().membership.conf_state
    if raft.is_leader():
        message = f"node {node_id} is the leader already"
        return error_response("AlreadyLeader", message, HTTPStatus.CONFLICT)
    if node_id not in (*conf.voters, *conf.voters_outgoing):
        message = f"node {node_id} is a learner and cannot become leader"
        return error_response("NotVoter", message, HTTPStatus.CONFLICT)
    await raft.admin.campaign()
    return web.json_response({"campaigning": node_id})


@admin_routes.post("/demote/{term}/{leader_id}")
async def demote(request: web.Request) -> web.Response:
    """Give up leadership. Both numbers are ignored, because only an election may set them."""
    raft = request.app[RAFT]
    await raft.admin.step_down()
    return web.json_response({"demoted": raft.get_id()})


@admin_routes.post("/leave_joint")
async def leave_joint(request: web.Request) -> web.Response:
    raft = request.app[RAFT]
    index_before = raft.metrics().membership.index
    membership = await raft.admin.leave_joint()
    if membership.index == index_before:
        message = "the cluster is not in a joint configuration"
        return error_response("NotJoint", message, HTTPStatus.CONFLICT)
    return web.json_response({"left_joint": True})
