"""The tasks of the coordination service on each member."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any, Final

from raftify.coordination.store.key_values import KeyValueStore
from raftify.coordination.store.watches import WatchHub
from raftify.errors import LocalApplyPending, NodeStopped, OutcomeUnknown, Rejected
from raftify.model.local import LocalCaller

#: Seconds between two calls of `expire`. The time since the last one is lost with the leader.
_MAX_INTERVAL: Final = 0.5
_MIN_INTERVAL: Final = 0.05


@asynccontextmanager
async def run_member(node: LocalCaller[Any]) -> AsyncIterator[WatchHub]:
    """Serve watches, and end leases as the leader. `node` replicates a `KeyValueStore`."""
    hub = WatchHub(node)
    expiry = node.raft.on_leader_change(partial(_expire_leases, node))
    watching = asyncio.create_task(hub.run(), name="raftify-watches")
    try:
        yield hub
    finally:
        watching.cancel()
        await asyncio.wait([watching])
        await expiry.close()


async def _expire_leases(node: LocalCaller[KeyValueStore], _term: int) -> None:
    local = node.with_options(stale=True)
    seconds: float | None = 0.0
    while True:
        with suppress(Rejected, OutcomeUnknown, LocalApplyPending, NodeStopped):
            if seconds is not None:
                await node.call(KeyValueStore.expire)
            was_idle = seconds is None
            seconds = await local.read(lambda store: store.seconds_until_expiry())
            if was_idle and seconds is not None:
                continue  # the clock has stood still since the lease was granted
        await asyncio.sleep(
            _MAX_INTERVAL if seconds is None else min(max(seconds, _MIN_INTERVAL), _MAX_INTERVAL)
        )
