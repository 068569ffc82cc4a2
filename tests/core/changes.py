"""Helpers for tests of membership changes."""

from __future__ import annotations

from raftify.core.raw_node import RawNode
from raftify.core.types import (
    ConfChange,
    ConfChangeSingle,
    ConfChangeTransition,
    ConfChangeType,
    ConfChangeV2,
    ConfState,
)
from tests.core.network import (
    Network,
    Node,
    acknowledge_append,
    make_leader,
    persist_ready,
    take_messages,
)
from tests.support.core.memory_storage import MemoryStorage
from tests.support.core.raw_nodes import config, initial_storage, new_raw_node

ADD, REMOVE, LEARNER = (
    ConfChangeType.ADD_NODE,
    ConfChangeType.REMOVE_NODE,
    ConfChangeType.ADD_LEARNER_NODE,
)


def conf_change(kind: ConfChangeType, node_id: int) -> ConfChange:
    return ConfChange(0, kind, node_id)


def conf_change_v2(
    *changes: tuple[ConfChangeType, int],
    transition: ConfChangeTransition = ConfChangeTransition.AUTO,
) -> ConfChangeV2:
    return ConfChangeV2(transition, tuple(ConfChangeSingle(kind, i) for kind, i in changes))


LEAVE = ConfChangeV2()


def start_empty_node(network: Network, node_id: int) -> None:
    """Start an empty node, which has no log and no configuration."""
    settings = config(node_id, check_quorum=network.raft(1).check_quorum)
    network.nodes[node_id] = Node(settings, MemoryStorage())


def conf_state_of(network: Network, node_id: int) -> ConfState:
    return network[node_id].raw.status().conf_state


def change_membership(network: Network, at: int, wanted: ConfChange | ConfChangeV2) -> None:
    network[at].raw.propose_conf_change(b"", wanted)
    network.settle()
    network.tick(at)
    network.tick(at)


def ready_leader(voters: list[int]) -> RawNode:
    """Return a leader that has committed and applied all its entries. No message is queued."""
    raw = new_raw_node(initial_storage(voters))
    make_leader(raw)
    for voter in voters[1:]:
        acknowledge_append(raw, voter, 2)
    persist_ready(raw)
    raw.advance_apply()
    take_messages(raw)
    return raw
