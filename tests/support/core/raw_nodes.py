"""Create a RawNode with its configuration and storage."""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import Any

from raftify.core.config import RaftConfig
from raftify.core.raw_node import RawNode
from raftify.core.types import ConfState, HardState, Snapshot, SnapshotMetadata
from tests.support.core.memory_storage import MemoryStorage


def config(node_id: int = 1, **settings: Any) -> RaftConfig:
    """Return the configuration of raft-rs's tests, without safety features and limits."""
    defaults: dict[str, Any] = {
        "election_tick": 10,
        "heartbeat_tick": 1,
        "check_quorum": False,
        "pre_vote": False,
        "max_size_per_msg": (1 << 64) - 1,
        "max_uncommitted_size": (1 << 64) - 1,
        "max_committed_size_per_ready": (1 << 64) - 1,
    }
    return RaftConfig(id=node_id, **{**defaults, **settings})


def initial_storage(voters: Sequence[int], learners: Sequence[int] = ()) -> MemoryStorage:
    """Return the storage of an initial member, with a snapshot at index 1, term 1."""
    storage = MemoryStorage()
    conf_state = ConfState(voters=tuple(voters), learners=tuple(learners))
    storage.apply_snapshot(Snapshot(metadata=SnapshotMetadata(conf_state, 1, 1)))
    storage.set_hardstate(HardState(term=1, commit=1))
    return storage


def new_raw_node(storage: MemoryStorage, node_id: int = 1, **settings: Any) -> RawNode:
    """Return a RawNode. `take` returns its messages."""
    return RawNode(config(node_id, **settings), storage, random=random.Random(node_id))
