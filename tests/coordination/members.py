"""Runs the coordination service on simulated nodes, or on a real one."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from raftify import Config, Node
from raftify.coordination.member import run_member
from raftify.coordination.state import Coordination
from raftify.coordination.watches import WatchHub
from raftify.testing.simulation.callers import SimulatedCaller
from tests.ports import free_address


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


@asynccontextmanager
async def single_node(directory: Path) -> AsyncIterator[tuple[Node[Coordination], WatchHub]]:
    """A backend for `Cluster`."""
    me, config = free_address(), Config(tick_interval=0.01)
    node = Node(Coordination, address=me, cluster=[me], data_dir=directory, config=config)
    async with node, run_member(node) as hub:
        yield node, hub
