"""PromptApply: a member applies each entry at once, while a watch or a worker waits for changes.

A member applies entries up to 20 ms late if no call waits for them (`ApplyDelay` in layer 1). The
node knows its own calls, but not the code that waits for the callbacks of the `Replica`.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from raftify.errors import RaftifyError
from raftify.objects.prefixes import EMPTY_QUERY
from raftify.objects.store.replica import Replica
from raftify.raft.api.raft import Raft

#: Seconds for the query that ends the current delay. The block does not depend on its answer.
_TIMEOUT: Final = 0.2


class PromptApply:
    """`async with` applies the late entries, and allows no further ones while its block runs."""

    def __init__(self, raft: Raft[Replica]) -> None:
        self._raft = raft
        self._replica = raft.state_machine()

    async def __aenter__(self) -> None:
        if self._replica.is_late:
            with suppress(RaftifyError):
                await self._raft.query(EMPTY_QUERY, stale=True, timeout=_TIMEOUT)
        self._replica.observers += 1

    async def __aexit__(self, *error: object) -> None:
        self._replica.observers -= 1
