"""Runs the coordination service on simulated nodes, or on a real one."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch

from raftify import Config, Node
from raftify.coordination.member import run_member
from raftify.coordination.store.state import Coordination
from raftify.coordination.store.watches import WatchHub
from raftify.testing.simulation.cluster import SimulatedCaller
from tests.support.ports import free_address

#: The guides whose snippets use a variable `cluster`.
COORDINATION_PAGES = ("elections.md", "locks.md", "maps.md", "queues.md")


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
    with patch(
        "raftify.raft.node.start.cluster_finder._LISTEN", 0
    ):  # it would delay the start by 3 s
        async with node, run_member(node) as hub:
            yield node, hub
