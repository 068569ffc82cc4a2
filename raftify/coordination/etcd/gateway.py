"""The JSON gateway: the etcd API over HTTP/1.1, for clients without gRPC, such as Patroni.

The gateway has no handlers for the methods of etcd. `_HttpCall` makes an HTTP request look like a
gRPC call, and the node's `GrpcRouter` runs it. So the checks of roles and the limits of gRPC calls
also apply here. `server.py` opens the port, and `json_mapping.py` converts the messages.

Example: `POST /v3/kv/range` with the body `{"key": "YQ=="}` becomes a RangeRequest for the key "a",
and its response is converted back to JSON. A stream also has only one request, in the body. Each of
its responses is a line `{"result": ...}` of a chunked body. An error becomes an HTTP status, or a
last line `{"error": ...}` if the body has begun.

The gateway answers `/version` and `/health` itself. A member is healthy if the leader confirms a
read for it, so followers pass, too. Requests with the header `Origin` are refused, because a
browser has sent them for a web page.

The conversion to JSON is slow, and runs on the event loop. So a response above 64 KiB is converted
in steps of 2 ms. One lock covers each step and an equally long pause after it. All large
conversions together therefore use about half of the time at most.
"""

from __future__ import annotations

import asyncio
import json
import ssl
import time
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Final

from aiohttp import web
from aiohttp.http import HttpProcessingError

from raftify.coordination.etcd.call import GATEWAY, MAX_FIELDS, STEP_SECONDS, VERSION, EtcdMember
from raftify.coordination.etcd.json_mapping import from_json, json_parts, to_json
from raftify.coordination.etcd.methods import METHODS, UNSUPPORTED
from raftify.coordination.store.operations import MAX_REQUEST_BYTES
from raftify.errors import MalformedMessage, PermissionDenied, RaftifyError
from raftify.raft.transport.services import StatusCode, StatusError, read_single, status_of

#: The methods by their URL. Some clients use etcd's older paths `/v3/kv/lease/...`.
_METHODS: Final = {f"/v3/{method.url}": method for method in METHODS} | {
    f"/v3/kv/{method.url}": method for method in METHODS if method.url.startswith("lease/")
}
#: The HTTP status for the number of a gRPC status. The default is 500.
_HTTP_STATUS: Final = {3: 400, 4: 504, 5: 404, 7: 403, 8: 429, 9: 400, 11: 400, 12: 501, 14: 503}
#: Larger responses are converted in steps.
_MAX_INLINE_BYTES: Final = 64 << 10
#: The longest pause after a step, in seconds. A step that seems longer was probably waiting, for
#: example for the GIL, and should not delay all conversions further.
_MAX_PAUSE: Final = 0.25
#: The maximum number of chunks in a request. aiohttp reads them without a pause, so many small
#: chunks would block the event loop.
_MAX_CHUNKS: Final = 4096


class _HttpCall:
    """An HTTP request as a `CallContext`. Its body is the only request of the call."""

    def __init__(self, request: web.BaseRequest, conversion: asyncio.Lock) -> None:
        self.request = request
        self._conversion = conversion
        self.stream = web.StreamResponse(headers={"Content-Type": "application/json"})
        self._was_read = False
        self._peer = request.get_extra_info("peername") or ("", 0)
        #: The client's certificate, in the form in which gRPC provides it.
        self._auth: dict[str, list[bytes]] = {}
        if (tls := request.get_extra_info("ssl_object")) and (certificate := tls.getpeercert()):
            names = certificate.get("subjectAltName", ())
            pem = ssl.DER_cert_to_PEM_cert(tls.getpeercert(binary_form=True))
            self._auth["peer_dns"] = [name.encode() for kind, name in names if kind == "DNS"]
            self._auth["x509_pem_cert"] = [pem.encode()]
        elif request.transport is None or request.transport.is_closing():
            # The connection is closed, so its certificate is no longer known. The call must not run
            # as a caller without a certificate, which can have more rights.
            raise asyncio.CancelledError

    def auth_context(self) -> dict[str, list[bytes]]:
        return self._auth

    def peer(self) -> str:
        return f"http:{self._peer[0]}:{self._peer[1]}"

    def invocation_metadata(self) -> tuple[tuple[str, str], ...]:
        return GATEWAY, ("hasleader", self.request.headers.get("Grpc-Metadata-Hasleader", ""))

    async def read(self) -> bytes | None:
        """Return the body as an encoded protobuf message at the first call, and then None."""
        if self._was_read:
            return None
        self._was_read = True
        expects = self.request.headers.get("Expect", "").lower() == "100-continue"
        # A client such as curl waits for this line before it sends a large body.
        if expects and self.request.version >= (1, 1) and self.request.transport:
            self.request.transport.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        try:
            body = await read_single(self._read_body)
        except (web.RequestPayloadError, HttpProcessingError):
            raise MalformedMessage("the body is not valid HTTP") from None
        return from_json(_METHODS[self.request.path].request, body, MAX_FIELDS)

    async def _read_body(self) -> bytes:
        body = bytearray()
        chunks = 0
        while not self.request.content.at_eof():
            data, is_end_of_chunk = await self.request.content.readchunk()
            body += data
            chunks += is_end_of_chunk
            # The JSON of a request is larger than its protobuf form, because bytes are in base64.
            if len(body) > 2 * MAX_REQUEST_BYTES:
                raise MalformedMessage("etcdserver: request is too large")
            if chunks > _MAX_CHUNKS:
                raise MalformedMessage(f"the body has more than {_MAX_CHUNKS} chunks")
        return bytes(body)

    async def write(self, message: bytes) -> None:
        """Send one response of a stream as a line of JSON."""
        await self.stream.prepare(self.request)
        # Write the line at once, because some clients expect one complete message in each chunk.
        parts = [b'{"result":', *[part async for part in self._to_json(message)], b"}\n"]
        line = b"".join(parts)
        # The write can wait for the client. Do not keep the JSON twice meanwhile.
        parts.clear()
        await self.stream.write(line)

    async def respond(self, message: bytes) -> web.StreamResponse:
        """Return the HTTP response for the result of a unary call.

        A large result is sent during its conversion, so that its whole JSON is never in memory.
        """
        if len(message) <= _MAX_INLINE_BYTES:
            return web.json_response(body=to_json(_METHODS[self.request.path].response, message))
        await self.stream.prepare(self.request)
        async for part in self._to_json(message):
            await self.stream.write(part)
        return self.stream

    async def _to_json(self, message: bytes) -> AsyncIterator[bytes]:
        """Yield the JSON of a response in parts, with a pause after each step of a large one."""
        kind = _METHODS[self.request.path].response
        if len(message) <= _MAX_INLINE_BYTES:
            yield to_json(kind, message)
            return
        parts = json_parts(kind, memoryview(message))
        is_complete = False
        while not is_complete:
            await self._conversion.acquire()
            start = time.perf_counter()
            step = list[bytes]()
            try:
                for part in parts:
                    step.append(part)
                    if time.perf_counter() - start >= STEP_SECONDS:
                        break
                else:
                    is_complete = True
            finally:
                # Keep the lock for as long again as the step has taken, so that no other conversion
                # runs during the pause.
                pause = min(time.perf_counter() - start, _MAX_PAUSE)
                asyncio.get_running_loop().call_later(pause, self._conversion.release)
            yield b"".join(step)


async def handle_request(member: EtcdMember, request: web.BaseRequest) -> web.StreamResponse:
    """Answer one HTTP request."""
    response = await _respond_or_reject(member, _HttpCall(request, member.conversion))
    if request.content_length is None and not request.content.is_eof():
        # The rest of a chunked body is unread. aiohttp would read it without the limit of
        # `_MAX_CHUNKS`, so send the response and close the connection.
        await response.prepare(request)
        await response.write_eof()
        request.protocol.force_close()
    return response


async def _respond_or_reject(member: EtcdMember, call: _HttpCall) -> web.StreamResponse:
    """Admit the caller and run the request. Convert an error to etcd's JSON form."""
    method = _METHODS.get(call.request.path)
    try:
        with member.router.admit(call, method.path if method else ""):
            return await _respond(member, call)
    except RaftifyError as error:
        code, message = status_of(error).value[0], str(error)
    except StatusError as error:
        code, message = error.code.value[0], str(error)
    status = _HTTP_STATUS.get(code, 500)
    fields = {"code": code, "message": message}
    if not call.stream.prepared:
        return web.json_response({"error": message, **fields}, status=status)
    # The HTTP status was already sent, so the error becomes the last line of the stream.
    line = json.dumps({"error": {"grpc_code": code, "http_code": status, **fields}})
    await call.stream.write(f"{line}\n".encode())
    return call.stream


async def _respond(member: EtcdMember, call: _HttpCall) -> web.StreamResponse:
    path = call.request.path
    # Any web page can make a browser send a POST to this port. Browsers then add this header.
    if "Origin" in call.request.headers:
        raise PermissionDenied("the gateway does not accept requests of web pages")
    if path == "/version":
        return web.json_response({"etcdserver": VERSION, "etcdcluster": VERSION})
    if path == "/health":
        with suppress(RaftifyError):
            await member.node.raft.read_index(timeout=member.config.request_timeout)
            return web.json_response({"health": "true"})
        return web.json_response({"health": "false"}, status=503)
    if path in _METHODS and call.request.method == "POST":
        response = await member.router.call(_METHODS[path].path, call)
        return call.stream if response is None else await call.respond(response)
    for name, status in UNSUPPORTED.items():
        if path not in _METHODS and path.startswith(f"/v3/{name.lower()}"):
            raise StatusError(*status)
    raise StatusError(
        StatusCode.UNIMPLEMENTED,
        "raftify does not support this request: use POST with a path such as /v3/kv/range",
    )
