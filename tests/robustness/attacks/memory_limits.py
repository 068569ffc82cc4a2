"""The maximum memory that each attack may use on a node.

The limits are calculated from the data that the attack sends and from the settings, not measured.
docs/reference/performance.md explains the settings.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final

from raftify.settings.config import Config
from tests.robustness.attacks import resource_exhaustion
from tests.support.attacks.target import Attack

MIB: Final = 1 << 20
#: `max_client_calls` is so low that attacks which keep calls open reach it. The entry cache is so
#: small that it cannot be mistaken for a memory leak.
SETTINGS: Final[dict[str, Any]] = {
    "tick_interval": 0.1,
    "max_client_calls": 40,
    "entry_cache_bytes": 8 * MIB,
    # Shorter than the time for which `make check-attacks` keeps incomplete snapshots open.
    "snapshot_timeout": 60.0,
}
CONFIG: Final = Config(**SETTINGS)
#: The maximum election timeout, in seconds.
ELECTION_TIMEOUT: Final = 2 * CONFIG.election_timeout

#: Maximum number of message and snapshot streams of non-members, in addition to `max_client_calls`.
_NON_MEMBER_STREAMS: Final = 34
#: Memory of a message while it is parsed, as a multiple of its size. Only one message is parsed at
#: a time.
_PARSING_FACTOR: Final = 8
_CONNECTION_BYTES: Final = 16 << 10
#: Freed memory that the allocators of C and Python do not return to the system.
_FRAGMENTATION: Final = 64 * MIB
#: Number of messages that a node may hold if callers continuously send messages of the maximum
#: size: one for each accepted call. This applies even to few callers, because data of rejected
#: calls can still arrive while the next calls start.
_MAX_MESSAGES: Final = CONFIG.max_client_calls + _NON_MEMBER_STREAMS


@dataclass(frozen=True)
class Held:
    """The resources that an attack can occupy on a node at the same time.

    Args:
        messages: number of messages of the maximum size.
        connections: number of connections.
        queues: number of queues of `max_send_queue_bytes`, for results or incomplete batches.
    """

    messages: int = 1
    connections: int = 1
    queues: int = 0


HELD: Final[dict[Attack, Held]] = {
    resource_exhaustion.idle_connections: Held(connections=3_000),
    resource_exhaustion.headers_without_data: Held(connections=20),
    resource_exhaustion.slow_requests: Held(connections=50),
    resource_exhaustion.incomplete_large_requests: Held(messages=_MAX_MESSAGES, connections=100),
    resource_exhaustion.incomplete_snapshots: Held(messages=2, connections=40),
    resource_exhaustion.large_requests: Held(messages=_MAX_MESSAGES),
    resource_exhaustion.parallel_large_requests: Held(messages=_MAX_MESSAGES, connections=12),
    resource_exhaustion.hold_all_resources: Held(messages=_MAX_MESSAGES, connections=3_210),
    resource_exhaustion.incomplete_batches: Held(queues=2),
    resource_exhaustion.unread_results: Held(queues=4, connections=4),
}


def max_increase_mib(attack: Attack) -> int:
    """Return by how many MiB the memory of a node may increase during an attack."""
    held = HELD.get(attack, Held())
    limit = (min(held.messages, _MAX_MESSAGES) + _PARSING_FACTOR) * CONFIG.max_message_bytes
    limit += held.queues * CONFIG.max_send_queue_bytes + held.connections * _CONNECTION_BYTES
    return (limit + _FRAGMENTATION) // MIB


def max_remaining_mib() -> int:
    """Return by how many MiB the memory of a node may remain higher than before the first attack.

    This allows for the entry cache, as Python objects, and for memory fragmentation.
    """
    return (_PARSING_FACTOR * CONFIG.entry_cache_bytes + _FRAGMENTATION) // MIB
