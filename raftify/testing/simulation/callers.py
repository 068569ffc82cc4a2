"""`call` and `read` of the programming model in a simulation."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TypeVar

from raftify.model.caller import StateCaller
from raftify.model.local import LocalCaller
from raftify.model.replica.replica import Replica
from raftify.model.state import S
from raftify.testing.simulation.cluster import SimulatedCluster
from raftify.testing.simulation.node import SimulatedNode

T = TypeVar("T")


class SimulatedCaller(LocalCaller[S]):
    """The `Node` of one process of `node`. Create one after each start, also if it is not used."""

    def __init__(self, node: SimulatedNode[Replica[S]]) -> None:
        super().__init__(node.machine.definition.kind, node.runtime.config)
        assert node.process is not None
        assert node.facade is not None
        self.node = node
        node.process.run(self._attach, node.facade, node.cluster.logger)

    async def run(self, function: Callable[[LocalCaller[S]], Awaitable[T]]) -> T:
        """Run `function` in the node's process; see `SimulatedNode.call`."""
        return await self.node.call(lambda _: function(self))


class SimulatedClient(StateCaller[S]):
    """A `Client` on a new machine. Close `client` at the end."""

    def __init__(self, state: type[S], cluster: SimulatedCluster) -> None:
        super().__init__(state, cluster.config)
        self.client = cluster.client()
        self._connect(self.client)
