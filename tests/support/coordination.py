"""Runs the coordination service on simulated nodes, or on a real one."""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch

from raftify import Config
from raftify.coordination.member import EmbeddedMember, run_member
from raftify.coordination.store.callers import MemberCaller
from raftify.coordination.store.machine import CoordinationMachine
from raftify.coordination.store.state import Coordination
from raftify.coordination.store.watches import WatchHub
from raftify.testing.invariants import AllInvariants
from raftify.testing.simulation import SimulatedCluster, SimulatedNode, simulate
from tests.support.ports import free_address
from tests.support.simulation import stop_all


class ServiceMembers:
    """A simulated cluster with a caller on each member."""

    def __init__(self, cluster: SimulatedCluster[CoordinationMachine]) -> None:
        self.cluster = cluster
        self.callers: dict[SimulatedNode[CoordinationMachine], MemberCaller] = {}
        for node in cluster.running():
            self.attach(node)

    def attach(self, node: SimulatedNode[CoordinationMachine]) -> None:
        """Create the caller of a node that has just started."""
        assert node.facade is not None
        self.callers[node] = MemberCaller(node.facade)

    async def roles(self) -> list[SimulatedNode[CoordinationMachine]]:
        """Return the running nodes. The leader is the first."""
        leader = await self.cluster.leader()
        return sorted(self.cluster.running(), key=lambda node: node is not leader)

    async def call(self, node: SimulatedNode[Any], command: Any, *args: Any) -> Any:
        return await node.call(lambda _: self.callers[node].call(command, *args))

    async def restart(self, node: SimulatedNode[Any]) -> None:
        if node.running:
            await node.stop()
        node.start()
        self.attach(node)

    async def state(self) -> Coordination:
        """Return the state, which all members must have."""
        await self.cluster.converge()
        assert [node.failure for node in self.callers if not node.running] == []
        first, *others = (node.machine.state for node in self.callers)
        assert all(other == first for other in others)
        return first

    async def start_service(self, node: SimulatedNode[Any]) -> WatchHub:
        """Run the service until the process of the node ends."""
        started: asyncio.Future[WatchHub] = asyncio.get_running_loop().create_future()

        async def serve() -> None:
            async with run_member(self.callers[node]) as hub:
                started.set_result(hub)
                await asyncio.Event().wait()

        async def start(_: object) -> WatchHub:
            node.runtime.context.background.add(asyncio.create_task(serve()))
            return await started

        return await node.call(start)


def simulated_service(
    size: int = 3, *, invariants: bool = True, **settings: Any
) -> Callable[[Callable[..., Awaitable[None]]], Callable[..., None]]:
    """Run `async def test(members, ...)` in a simulation. An argument `seed` also seeds it."""

    def decorate(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
        def run(**kwargs: Any) -> None:
            async def scenario(cluster: SimulatedCluster[CoordinationMachine]) -> None:
                await cluster.start(size)
                await test(ServiceMembers(cluster), **kwargs)
                await stop_all(cluster)

            simulate(
                scenario,
                machine=CoordinationMachine,
                config=Config(**settings),
                seed=kwargs.get("seed", 0),
                observers=[AllInvariants()] if invariants else [],
                logger=logging.getLogger("raftify"),
            )

        _, *parameters = inspect.signature(test).parameters.values()
        vars(run)["__signature__"] = inspect.Signature(parameters)
        return run

    return decorate


@asynccontextmanager
async def single_node(directory: Path) -> AsyncIterator[tuple[MemberCaller, WatchHub]]:
    """A backend for `Cluster`."""
    me, config = free_address(), Config(tick_interval=0.01)
    member = EmbeddedMember(address=me, cluster=[me], data_dir=directory, config=config)
    with patch(
        "raftify.raft.node.start.cluster_finder._LISTEN", 0
    ):  # it would delay the start by 3 s
        async with member.open() as node, run_member(node) as hub:
            yield node, hub
