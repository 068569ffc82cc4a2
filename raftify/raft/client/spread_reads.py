"""SpreadReads: sends the reads of a client to a random member; see `Config.spread_reads`."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from typing import Final

from raftify.errors import QueryFailed, RaftifyError
from raftify.errors.timeouts import name_timeout
from raftify.raft.client.endpoints import EndpointTracker

#: Seconds after which the client chooses a member again.
PERIOD: Final = 10.0
#: A member has these seconds for a read, or `_SLOWER` times as long as the leader has needed.
MIN_PATIENCE: Final = 0.05
_SLOWER: Final = 3
#: The leader's time can include an election.
_MAX_PATIENCE: Final = 1.0


class SpreadReads:
    """Uses one member at a time, because its reads then share batches.

    If this member fails a read or is slow, the leader answers it, and all other reads until the end
    of the period. So a member that lags delays only the reads that are in flight.
    """

    def __init__(self, endpoints: EndpointTracker, source: random.Random) -> None:
        self._endpoints = endpoints
        self._random = source
        #: Empty while the leader answers.
        self._address = ""
        self._chosen_at = float("-inf")
        self._patience = MIN_PATIENCE

    async def query(
        self, data: bytes, timeout: float, ask_leader: Callable[[bytes, float], Awaitable[bytes]]
    ) -> bytes:
        endpoints, now = self._endpoints, asyncio.get_running_loop().time
        started = endpoints.enter()
        if endpoints.leader is not None and not 0 <= started - self._chosen_at < PERIOD:
            self._address = self._random.choice(endpoints.member_addresses() or [""])
            self._chosen_at = started
        if (address := self._address) and address != endpoints.leader_address:
            seconds = min(self._patience, timeout / 2)
            try:
                return await endpoints.node(address).query(data, timeout=seconds, local=True)
            except QueryFailed:
                pass  # the member may run another release
            except RaftifyError:
                if self._address == address:
                    self._address = ""
        asked, has_leader = now(), endpoints.leader is not None
        try:
            result = await ask_leader(data, max(started + timeout - asked, 0.001))
        except RaftifyError as error:
            name_timeout(error, timeout)
            raise
        if has_leader:
            self._patience = min(max(_SLOWER * (now() - asked), MIN_PATIENCE), _MAX_PATIENCE)
        return result
