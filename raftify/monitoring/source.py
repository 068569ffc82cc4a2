"""MonitoredNode: one view of the public objects that run a node."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from raftify.coordination.primitives.cluster import Cluster
from raftify.errors import ConfigError
from raftify.model.node import Node
from raftify.raft.api.raft import Raft
from raftify.raft.node.node import RaftNode
from raftify.raft.transport.interface import Health

STARTING: Final = Health("", "the node is starting", "the node is starting")
_FAILED: Final = Health(*["the node has failed to start"] * 3)


class MonitoredNode:
    """Finds the runtime of `node`. A `Node` has none at first, and a new one after each start."""

    def __init__(self, node: object) -> None:
        target = getattr(node, "_target", node)  # of `raftify.blocking`
        if isinstance(target, Cluster):
            target = target._member
        self.on_start: list[Callable[[], None]] = []
        if isinstance(target, Raft):
            self.address, self.config = str(target._node.state.address), target._node.config
        elif isinstance(target, Node):
            self.address, self.config = str(target._open.keywords["address"]), target._config
            self.on_start = target._on_start
        else:
            raise ConfigError(f"pass a Raft, a Node or the result of `serve`, not {node!r:.60}")
        self._target: Raft[Any] | Node[Any] = target

    def health_without_runtime(self) -> Health:
        node = self._target._origin if isinstance(self._target, Node) else None
        return _FAILED if node and node._was_entered and node._block is None else STARTING

    def runtime(self) -> RaftNode[Any] | None:
        if isinstance(self._target, Raft):
            return self._target._node
        return self._target.raft._node if self._target._origin._connection else None
