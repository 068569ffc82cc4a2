"""The store of the README behind a web server, and a client that sends one write in each request.

`benchmarks.process` has the protocol. The second half of the addresses belongs to the web servers.
The client speaks HTTP itself, because a library would take more CPU time than the server.
"""

from __future__ import annotations

import asyncio
import itertools
from dataclasses import replace

from aiohttp import web

from benchmarks.load import KEYS, PAYLOAD
from benchmarks.node import create_node
from benchmarks.process import Setup, run_process, serve, state_of
from benchmarks.stores import HashStore, SetCommand


def _web_address(setup: Setup) -> tuple[str, int]:
    host, _, port = setup.addresses[len(setup.addresses) // 2 + setup.index].partition(":")
    return host, int(port)


async def run_node(setup: Setup) -> None:
    async def state() -> dict[str, object]:
        return state_of(raft, store.applied)

    async def put(request: web.Request) -> web.Response:
        await raft.propose(SetCommand(request.match_info["key"], await request.text()))
        return web.Response(status=204)

    application = web.Application()
    application.router.add_put("/{key}", put)
    runner = web.AppRunner(application, access_log=None)
    await runner.setup()
    store = HashStore()
    members = replace(setup, addresses=setup.addresses[: len(setup.addresses) // 2])
    async with create_node(members, store) as raft:
        await web.TCPSite(runner, *_web_address(setup)).start()
        await serve(lambda _: raft.propose(SetCommand("", "")), state)
    await runner.cleanup()


async def run_client(setup: Setup) -> None:
    idle: list[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = []
    writes = enumerate(itertools.cycle(KEYS))

    async def put(_: bytes) -> None:
        reader, writer = idle.pop() if idle else await asyncio.open_connection(*_web_address(setup))
        number, key = next(writes)
        value = str(number).ljust(len(PAYLOAD), "v")
        head = f"PUT /{key} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(value)}"
        writer.write(f"{head}\r\n\r\n{value}".encode())
        response = await reader.readuntil(b"\r\n\r\n")
        if not response.startswith(b"HTTP/1.1 204"):
            raise ConnectionError(f"the write has failed: {response!r}")
        idle.append((reader, writer))

    await serve(put)


if __name__ == "__main__":
    run_process(lambda setup: run_node(setup) if setup.directory else run_client(setup))
