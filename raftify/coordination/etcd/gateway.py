"""The JSON gateway. It converts HTTP requests to the calls of gRPC, with the same checks."""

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

_METHODS: Final = {f"/v3/{method.url}": method for method in METHODS} | {
    f"/v3/kv/{method.url}": method for method in METHODS if method.url.startswith("lease/")
}
#: By the number of the gRPC status. The default is 500.
_HTTP_STATUS: Final = {3: 400, 4: 504, 5: 404, 7: 403, 8: 429, 9: 400, 11: 400, 12: 501, 14: 503}
#: Larger responses are converted in steps.
_MAX_INLINE_BYTES: Final = 64 << 10
#: Seconds between two steps. A longer step has waited for something else.
_MAX_PAUSE: Final = 0.25
#: aiohttp reads the chunks of a body without a pause, so many of them block the event loop.
_MAX_CHUNKS: Final = 4096


class _HttpCall:
    """Implements `CallContext`. The body has the only request."""

    def __init__(self, request: web.BaseRequest, conversion: asyncio.Lock) -> None:
        self.request = request
        self._conversion = conversion
        self.stream = web.StreamResponse(headers={"Content-Type": "application/json"})
        self._was_read = False
        self._peer = request.get_extra_info("peername") or ("", 0)
        self._auth: dict[str, list[bytes]] = {}
        if (tls := request.get_extra_info("ssl_object")) and (certificate := tls.getpeercert()):
            names = certificate.get("subjectAltName", ())
            pem = ssl.DER_cert_to_PEM_cert(tls.getpeercert(binary_form=True))
            self._auth["peer_dns"] = [name.encode() for kind, name in names if kind == "DNS"]
            self._auth["x509_pem_cert"] = [pem.encode()]
        elif request.transport is None or request.transport.is_closing():
            # The certificate is no longer known, and a caller without one can have more rights.
            raise asyncio.CancelledError

    def auth_context(self) -> dict[str, list[bytes]]:
        return self._auth

    def peer(self) -> str:
        return f"http:{self._peer[0]}:{self._peer[1]}"

    def invocation_metadata(self) -> tuple[tuple[str, str], ...]:
        return GATEWAY, ("hasleader", self.request.headers.get("Grpc-Metadata-Hasleader", ""))

    async def read(self) -> bytes | None:
        if self._was_read:
            return None
        self._was_read = True
        expects = self.request.headers.get("Expect", "").lower() == "100-continue"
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
            if len(body) > 2 * MAX_REQUEST_BYTES:
                raise MalformedMessage("etcdserver: request is too large")
            if chunks > _MAX_CHUNKS:
                raise MalformedMessage(f"the body has more than {_MAX_CHUNKS} chunks")
        return bytes(body)

    async def write(self, message: bytes) -> None:
        await self.stream.prepare(self.request)
        # Some clients expect one message in each chunk.
        parts = [b'{"result":', *[part async for part in self._to_json(message)], b"}\n"]
        line = b"".join(parts)
        parts.clear()
        await self.stream.write(line)

    async def respond(self, message: bytes) -> web.StreamResponse:
        """Send a large response during its conversion, so that its JSON needs little memory."""
        if len(message) <= _MAX_INLINE_BYTES:
            return web.json_response(body=to_json(_METHODS[self.request.path].response, message))
        await self.stream.prepare(self.request)
        async for part in self._to_json(message):
            await self.stream.write(part)
        return self.stream

    async def _to_json(self, message: bytes) -> AsyncIterator[bytes]:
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
                # All conversions together leave an equal time to the other calls.
                pause = min(time.perf_counter() - start, _MAX_PAUSE)
                asyncio.get_running_loop().call_later(pause, self._conversion.release)
            yield b"".join(step)


async def handle_request(member: EtcdMember, request: web.BaseRequest) -> web.StreamResponse:
    response = await _respond_or_reject(member, _HttpCall(request, member.conversion))
    if request.content_length is None and not request.content.is_eof():
        await response.prepare(request)
        await response.write_eof()
        request.protocol.force_close()  # aiohttp would read the remaining chunks
    return response


async def _respond_or_reject(member: EtcdMember, call: _HttpCall) -> web.StreamResponse:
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
    line = json.dumps({"error": {"grpc_code": code, "http_code": status, **fields}})
    await call.stream.write(f"{line}\n".encode())
    return call.stream


async def _respond(member: EtcdMember, call: _HttpCall) -> web.StreamResponse:
    path = call.request.path
    if "Origin" in call.request.headers:  # any web page can make a browser send a POST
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
