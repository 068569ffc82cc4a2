"""A network of TCP proxies on loopback that can hold back data.

Each machine connects to each other one through a separate proxy port. All data from A to B passes
the direction A -> B, regardless of which machine opened the connection. A blocked direction keeps
all data until it is restored, like TCP retransmissions, and new connections get no response.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import struct
from collections import defaultdict
from itertools import permutations

from examples.support.children import free_ports
from tests.support.network.interface import Network

_BLOCK = 1 << 16
#: With this value of SO_LINGER, closing a socket sends RST instead of FIN.
_NO_LINGER = struct.pack("ii", 1, 0)


class Direction:
    """The data that one machine sends to another."""

    def __init__(self) -> None:
        self._open = asyncio.Event()
        self._open.set()
        self.delay = 0.0

    def cut(self) -> None:
        self._open.clear()

    def restore(self) -> None:
        self._open.set()

    async def passed(self, sent: float) -> None:
        """Wait until data that was sent at loop time `sent` may arrive."""
        delay = sent + self.delay - asyncio.get_running_loop().time()
        if delay > 0:
            await asyncio.sleep(delay)
        await self._open.wait()


class ProxyNetwork(Network):
    """Works on all systems. The machines must connect to the addresses in `routes`."""

    kind = "TCP proxies"

    def __init__(self) -> None:
        self._addresses: dict[str, str] = {}
        self._directions: dict[tuple[str, str], Direction] = defaultdict(Direction)
        self._ports: dict[tuple[str, str], int] = {}
        self._servers: dict[tuple[str, str], asyncio.Server] = {}
        self._connections: set[asyncio.Task[None]] = set()
        #: The two machines of each socket that forwards data.
        self._ends: dict[asyncio.StreamWriter, tuple[str, str]] = {}

    async def open(self) -> None:
        return

    async def close(self) -> None:
        for name in list(self._addresses):
            await self.detach(name)
        for connection in self._connections:
            connection.cancel()
        await asyncio.gather(*self._connections, return_exceptions=True)

    async def attach(self, name: str) -> str:
        self._addresses[name] = f"127.0.0.1:{free_ports(1)[0]}"
        for source, target in permutations(self._addresses, 2):
            if name in (source, target):
                await self._listen(source, target)
        return self._addresses[name]

    async def _listen(self, source: str, target: str) -> None:
        async def connected(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            task = asyncio.current_task()
            assert task is not None
            self._connections.add(task)
            # Only `close` cancels this task. asyncio logs an error for cancelled handlers.
            with contextlib.suppress(asyncio.CancelledError):
                await self._forward_connection(source, target, reader, writer)
            self._connections.discard(task)

        server = await asyncio.start_server(connected, "127.0.0.1", 0)
        self._servers[source, target] = server
        self._ports[source, target] = server.sockets[0].getsockname()[1]

    async def detach(self, name: str) -> None:
        del self._addresses[name]
        for pair in [pair for pair in self._servers if name in pair]:
            self._servers.pop(pair).close()
            del self._ports[pair]

    def prefix(self, name: str) -> list[str]:
        return []

    def routes(self, name: str) -> dict[str, str]:
        return {
            self._addresses[target]: f"127.0.0.1:{port}"
            for (source, target), port in self._ports.items()
            if source == name
        }

    async def cut(self, source: str, target: str) -> None:
        self._directions[source, target].cut()

    async def restore(self, source: str, target: str) -> None:
        self._directions[source, target].restore()

    async def slow(self, name: str, seconds: float) -> None:
        for other in self._addresses:
            self._directions[name, other].delay = seconds

    async def reset(self, name: str) -> None:
        for end, machines in self._ends.items():
            if name in machines and not end.is_closing():
                own = end.get_extra_info("socket")
                own.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _NO_LINGER)
                end.transport.abort()

    async def _forward_connection(
        self, source: str, target: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        """Forward one connection until either end closes it."""
        outbound, inbound = self._directions[source, target], self._directions[target, source]
        ends = [writer]
        try:
            # Establishing a connection requires packets in both directions.
            now = asyncio.get_running_loop().time()
            await outbound.passed(now)
            await inbound.passed(now)
            host, port = self._addresses[target].split(":")
            far_reader, far_writer = await asyncio.open_connection(host, int(port))
            ends.append(far_writer)
            self._ends.update(dict.fromkeys(ends, (source, target)))
            pipes = [
                asyncio.create_task(_pipe(reader, far_writer, outbound)),
                asyncio.create_task(_pipe(far_reader, writer, inbound)),
            ]
            try:
                await asyncio.wait(pipes, return_when=asyncio.FIRST_COMPLETED)
            finally:
                for pipe in pipes:
                    pipe.cancel()
                await asyncio.gather(*pipes, return_exceptions=True)
        except (OSError, KeyError):
            pass  # the machine is down or was removed: close the connection of the caller
        finally:
            for end in ends:
                self._ends.pop(end, None)
                end.close()
            for end in ends:  # `close` of the network may cancel this wait
                with contextlib.suppress(OSError):
                    await end.wait_closed()


async def _pipe(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, direction: Direction
) -> None:
    """Forward data in one direction. Each block has the delay of `direction`."""
    loop = asyncio.get_running_loop()
    queue: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(maxsize=1024)

    async def forward() -> None:
        while True:
            sent, block = await queue.get()
            await direction.passed(sent)
            if not block:
                return
            writer.write(block)
            await writer.drain()

    forwarding = asyncio.create_task(forward())
    try:
        block = b"begin"
        while block:
            block = await reader.read(_BLOCK)
            await queue.put((loop.time(), block))
        await forwarding
    except ConnectionError:
        pass
    finally:
        forwarding.cancel()
        await asyncio.gather(forwarding, return_exceptions=True)
