"""`inside(node)`: the internal values and the parts of a simulated node, or of a real `Raft`.

    assert inside(leader).term == 2
    await cluster.until(lambda: inside(follower).applied >= index)
    monkeypatch.setattr(inside(node).part(LeaderTransfer), "choose", lambda: 3)

This is the only module of the tests that knows where a node keeps its parts. So no other test
changes when a part moves. `tests/lint/test_inspection.py` checks that.

Add a property for a value that many tests read. For other values, use `state` or `part`.
"""

from __future__ import annotations

from collections.abc import Iterable
from types import MethodType
from typing import TYPE_CHECKING, Any, TypeVar, cast

from raftify.api.raft import Raft
from raftify.core import RawNode
from raftify.node.calls.from_clients import ClientHandlers
from raftify.node.node import RaftNode
from raftify.node.shared.state import NodeState
from raftify.settings.peers import Membership
from raftify.storage.interface import StableStorage
from raftify.transport.interface import Transport
from raftify.wire.report import NodeReport, Problem

if TYPE_CHECKING:  # programs with real nodes also use this module, and need no simulation
    from raftify.testing.simulation import SimulatedNode

T = TypeVar("T")


def inside(node: SimulatedNode[Any] | Raft[Any]) -> Inside:
    """Return a view of the current or last process of `node`. It does not follow a restart."""
    return Inside(node._node if isinstance(node, Raft) else node.runtime)


class Inside:
    """A view of one node. Each property returns the current value, and causes no event."""

    __slots__ = ("_node",)  # an assignment to the view must fail, because the node would miss it

    def __init__(self, node: RaftNode[Any]) -> None:
        self._node = node

    # -- values -----------------------------------------------------------------------------

    @property
    def term(self) -> int:
        return self.state.term

    @property
    def leader_id(self) -> int:
        """The leader that this node knows, or 0."""
        return self.state.leader_id

    @property
    def last_index(self) -> int:
        """The last entry of the log. `storage.last_index()` is the last one on the disk."""
        return self.raw.last_index

    @property
    def committed(self) -> int:
        return self.state.committed

    @property
    def applied(self) -> int:
        return self.state.applied

    @property
    def pause(self) -> str:
        """The reason why the node cannot apply a committed entry, or ""."""
        return self.state.pause

    @property
    def waiting_for(self) -> str:
        """The reason why a new node has not created or joined a cluster yet."""
        return self.state.start.waiting_for

    @property
    def membership(self) -> Membership:
        return self.state.membership

    @property
    def durable_membership(self) -> Membership:
        """The membership on the node's disk."""
        return self.state.durable_membership

    @property
    def voters(self) -> tuple[int, ...]:
        return self.membership.conf_state.voters

    @property
    def store_id(self) -> str:
        return self.state.identity.store_id

    @property
    def problems(self) -> list[Problem]:
        """The problems at the last periodic check. `report` first renews some of them."""
        return list(self._node.kernel.status.monitor.problems)

    def report(self) -> NodeReport:
        """Return the report that `status` shows. The storage must be open."""
        return self._node.report()

    # -- parts ------------------------------------------------------------------------------

    @property
    def state(self) -> NodeState:
        """The values that the parts share. The state of the state machine is not among them."""
        return self._node.state

    @property
    def storage(self) -> StableStorage:
        """The open log and snapshots. `SimulatedNode.storage` is the disk below them."""
        return self._node.storage

    @property
    def raw(self) -> RawNode:
        return cast("RawNode", self._node.context.raw)

    @property
    def transport(self) -> Transport:
        return self._node.context.transport

    @property
    def api(self) -> ClientHandlers:
        """The handlers of the RPCs of clients."""
        return self._node.api

    def part(self, kind: type[T]) -> T:
        """Return the part of the class `kind`. Raise LookupError unless there is exactly one."""
        found = [part for part in self._all_parts() if isinstance(part, kind)]
        if len(found) != 1:
            raise LookupError(f"the node has {len(found)} parts of the class {kind.__name__}")
        return found[0]

    def _all_parts(self) -> Iterable[object]:
        """Return each object that the kernel or a feature refers to, also through a method."""
        found, waiting = {}, [self._node, *vars(self._node).values(), *self._node.kernel.features]
        while waiting:
            part = waiting.pop()
            part = part.__self__ if isinstance(part, MethodType) else part
            if id(part) not in found:
                found[id(part)] = part
                if type(part).__module__.startswith(("raftify.node.", "raftify.features.")):
                    slots = (getattr(part, name, None) for name in getattr(part, "__slots__", ()))
                    waiting += [*slots, *getattr(part, "__dict__", {}).values()]
        return found.values()
