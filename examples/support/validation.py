"""Validation of HTTP requests. An invalid request results in status 400."""

from __future__ import annotations

import json
import math
from http import HTTPStatus
from typing import Any, Final

from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, Request

from examples.support.program import default_raft_addr, split_address
from examples.support.web import read_body
from raftify import Peer, Peers
from raftify.errors import ConfigError

MAX_BODY_BYTES: Final = 2 << 20
#: Limits of the query parameter `timeout`, in seconds.
MAX_TIMEOUT: Final = 60.0
DEFAULT_TIMEOUT: Final = 5.0


def bad_request(message: str) -> HTTPException:
    return HTTPException(HTTPStatus.BAD_REQUEST, message)


async def read_bytes(request: Request) -> bytes:
    """Return the request body, which may have `MAX_BODY_BYTES`."""
    try:
        return await read_body(request, MAX_BODY_BYTES)
    except ValueError as error:
        raise bad_request(str(error)) from None
    except ClientDisconnect:
        raise bad_request("the client has closed the connection") from None


async def read_json(request: Request) -> Any:
    """Return the request body as a JSON value, or None if it is empty."""
    body = await read_bytes(request)
    try:
        return json.loads(body) if body else None
    except RecursionError:
        raise bad_request("the request body is nested too deeply") from None
    except ValueError as error:
        raise bad_request(f"the request body is not valid JSON: {error}") from None


def timeout_of(request: Request) -> float:
    """Return the query parameter `timeout` in seconds."""
    text = request.query_params.get("timeout")
    if text is None:
        return DEFAULT_TIMEOUT
    try:
        seconds = float(text)
    except ValueError:
        seconds = math.nan
    if not 0 < seconds <= MAX_TIMEOUT:
        raise bad_request(f"timeout must be a number of seconds up to {MAX_TIMEOUT:g}")
    return seconds


def parse_node_id(value: Any) -> int:
    if isinstance(value, bool) or not isinstance(value, int) or not 1 <= value < 1 << 63:
        raise bad_request(f"a node id must be a positive integer, not {value!r:.40}")
    return value


def parse_node_ids(body: Any) -> set[int]:
    if not isinstance(body, list) or not body:
        raise bad_request("the request body must be a list of node ids such as [1, 2, 3]")
    ids = {parse_node_id(value) for value in body}
    if len(ids) < len(body):
        raise bad_request(f"the list contains a node id twice: {body!r:.80}")
    return ids


def parse_peer(value: Any, *, has_one_port: bool) -> Peer:
    """Convert `[id, HTTP address]` or `[id, Raft address, HTTP address]`.

    The HTTP address becomes the metadata of the peer. The membership contains the metadata, so
    every node knows all HTTP addresses. With `has_one_port`, it is also the default Raft address.
    """
    if not isinstance(value, list) or not 2 <= len(value) <= 3:
        raise bad_request(
            'a node must have the form [id, "http host:port"] '
            'or [id, "raft host:port", "http host:port"]'
        )
    node_id, *addresses = value
    if not all(isinstance(address, str) for address in addresses):
        raise bad_request("an address must be a string")
    try:
        for address in addresses:
            split_address(address)
        http_addr = addresses[-1]
        is_given = has_one_port or len(addresses) == 2
        raft_addr = addresses[0] if is_given else default_raft_addr(http_addr)
        return Peer(parse_node_id(node_id), raft_addr, metadata=http_addr.encode())
    except ValueError as error:
        raise bad_request(str(error)) from None


def parse_peers(body: Any, *, has_one_port: bool) -> Peers | None:
    """Convert a list of nodes. Return None if the body is empty, `{}` or `[]`."""
    if body in (None, {}, []):
        return None
    if not isinstance(body, list):
        raise bad_request("the request body must be a list of nodes, or {} for this node alone")
    try:
        return Peers([parse_peer(value, has_one_port=has_one_port) for value in body])
    except ConfigError as error:
        raise bad_request(str(error)) from None
