"""A minimal HTTP/2 client that can send frames which no gRPC library would send."""

from __future__ import annotations

import asyncio
import ssl
from collections import Counter
from contextlib import suppress
from typing import Self

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
DATA, HEADERS, RST_STREAM, SETTINGS, PING, WINDOW_UPDATE, CONTINUATION = 0, 1, 3, 4, 6, 8, 9
END_STREAM, END_HEADERS, ACK = 1, 4, 1
#: The defaults of HTTP/2.
_WINDOW, _FRAME_BYTES = 65_535, 16_384


def frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    return len(payload).to_bytes(3) + bytes([kind, flags]) + stream.to_bytes(4) + payload


def header(name: str, value: str) -> bytes:
    """Encode a header as an HPACK literal without indexing."""
    return b"\x00" + _text(name) + _text(value)


def _text(text: str) -> bytes:
    data = text.encode()
    length = len(data)
    if length < 127:
        return bytes([length]) + data
    out, rest = bytearray([127]), length - 127
    while rest >= 128:
        out.append(rest % 128 + 128)
        rest //= 128
    out.append(rest)
    return bytes(out) + data


def request_headers(method: str, metadata: tuple[tuple[str, str], ...] = ()) -> bytes:
    path = method if "/" in method else f"/raftify.RaftService/{method}"
    return b"".join(
        header(name, value)
        for name, value in (
            (":method", "POST"), (":scheme", "http"), (":authority", "x"),
            (":path", path), ("te", "trailers"),
            ("content-type", "application/grpc"), *metadata,
        )
    )  # fmt: skip


class RawConnection:
    """A connection that answers settings and pings, so that the server keeps it open.

    All other frames are sent only on request.
    """

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer
        self._next_stream = 1
        #: The server would close the connection after a frame without the preface.
        self._has_sent = False
        #: The streams that the server has closed.
        self.ended: set[int] = set()
        #: By how much the server has changed the window of each stream, or with 0 the connection's.
        self._windows: Counter[int] = Counter()
        self._changed = asyncio.Event()
        self._reading = asyncio.create_task(self._read_frames())
        self._reading.add_done_callback(lambda _: self._changed.set())

    @classmethod
    async def open(
        cls, address: str, *, preface: bool = True, tls: ssl.SSLContext | None = None
    ) -> Self:
        host, _, port = address.rpartition(":")
        reader, writer = await asyncio.open_connection(host, int(port), ssl=tls)
        connection = cls(reader, writer)
        if preface:
            connection.send(PREFACE + frame(SETTINGS, 0, 0, b""))
        return connection

    def send(self, data: bytes) -> None:
        self._has_sent = True
        if not self._writer.is_closing():
            self._writer.write(data)

    async def flush(self) -> None:
        with suppress(ConnectionError):
            await self._writer.drain()

    def call(
        self, method: str, metadata: tuple[tuple[str, str], ...] = (), flags: int = END_HEADERS
    ) -> int:
        """Start a call and return the number of its stream."""
        stream, self._next_stream = self._next_stream, self._next_stream + 2
        self.send(frame(HEADERS, flags, stream, request_headers(method, metadata)))
        return stream

    async def send_message(self, stream: int, message: bytes, *, missing: int = 0) -> None:
        """Send a gRPC message within the server's windows, and announce `missing` more bytes."""
        prefix, data = b"\0" + (len(message) + missing).to_bytes(4), memoryview(message)
        while (prefix or data) and not self.has_ended(stream):
            room = min(_FRAME_BYTES, *(_WINDOW + self._windows[s] for s in (0, stream)))
            if room > len(prefix):
                payload = prefix + data[: room - len(prefix)]
                self.send(frame(DATA, 0, stream, payload))
                self._windows.subtract({0: len(payload), stream: len(payload)})
                prefix, data = b"", data[len(payload) - len(prefix) :]
                await asyncio.sleep(0)  # to notice a closed connection
            else:
                self._changed.clear()
                await self._changed.wait()

    @property
    def is_closed(self) -> bool:
        return self._reading.done()

    def has_ended(self, stream: int) -> bool:
        return self.is_closed or stream in self.ended

    async def closed(self) -> None:
        """Wait until the server has closed the connection."""
        await asyncio.wait((self._reading,))

    async def close(self) -> None:
        self._reading.cancel()
        self._writer.transport.abort()
        await asyncio.gather(self._reading, return_exceptions=True)

    async def _read_frames(self) -> None:
        with suppress(asyncio.IncompleteReadError, OSError):
            while True:
                frame_header = await self._reader.readexactly(9)
                payload = await self._reader.readexactly(int.from_bytes(frame_header[:3]))
                kind, flags = frame_header[3], frame_header[4]
                if kind == RST_STREAM or (kind == HEADERS and flags & END_STREAM):
                    self.ended.add(int.from_bytes(frame_header[5:]))
                if kind == WINDOW_UPDATE:
                    self._windows[int.from_bytes(frame_header[5:])] += int.from_bytes(payload)
                if kind in (WINDOW_UPDATE, RST_STREAM, HEADERS):
                    self._changed.set()
                if kind in (SETTINGS, PING) and not flags & ACK and self._has_sent:
                    self.send(frame(kind, ACK, 0, payload if kind == PING else b""))
