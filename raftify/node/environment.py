"""Environment: the clocks and the chance of a node. The simulation replaces it.

A subclass makes the runs repeatable, and can observe the core and the state machine.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Sequence
from random import Random

from raftify.core.config import RaftConfig
from raftify.core.raw_node import RawNode
from raftify.core.types import Entry, Snapshot
from raftify.node.loop.log_writer import WriteBehindLog
from raftify.transport.ordered_calls import new_caller_id
from raftify.wire.tags import SEED_BYTES


class Environment:
    """The real clocks and the system's random source, without an observer."""

    #: See `NodeState`.
    on_change: Callable[[], None] | None = None

    def wall_clock(self) -> float:
        return time.time()

    def cpu_clock(self) -> float:
        return time.process_time()

    def new_caller_id(self) -> bytes:
        return new_caller_id()

    def new_seed(self) -> bytes:
        return os.urandom(SEED_BYTES)

    def create_raw_node(self, config: RaftConfig, log: WriteBehindLog, random: Random) -> RawNode:
        return RawNode(config, log, random=random)

    def on_applied(self, entries: Sequence[Entry], results: Sequence[bytes]) -> None:
        """An observer sees each batch before the parts of the node do."""

    def on_restored(self, snapshot: Snapshot) -> None:
        """The same for a state that was loaded."""
