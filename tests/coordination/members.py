"""Runs the coordination service on simulated nodes."""

from __future__ import annotations

import asyncio
from typing import Any

from raftify.coordination.member import run_member
from raftify.coordination.watches import WatchHub
from raftify.testing.simulation.callers import SimulatedCaller


async def start_service(caller: SimulatedCaller[Any]) -> WatchHub:
    """Run the service until the process of the node ends."""
    started: asyncio.Future[WatchHub] = asyncio.get_running_loop().create_future()

    async def serve() -> None:
        async with run_member(caller) as hub:
            started.set_result(hub)
            await asyncio.Event().wait()

    async def start(_: object) -> WatchHub:
        caller.node.runtime.context.background.add(asyncio.create_task(serve()))
        return await started

    return await caller.run(start)
