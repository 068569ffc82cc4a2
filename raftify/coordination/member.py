"""A member of the coordination service: its node and its background tasks.

`EmbeddedMember` opens the Raft node of `serve`. `run_member` adds the parts that the state machine
cannot provide itself: the `WatchHub`, which ends when the node stops, the handler for changes of
the limits (`settings.py`), and the expiry of leases. `start.py` combines both with the etcd API.

The store must be deterministic, so it has no timer. Its clock advances only with log entries, in
which the leader writes the time that it has measured. So the leader proposes the command `expire`
at the next deadline of a lease or of a delayed item in a queue. The command itself ends the due
leases, and makes the due items available.

The leader also proposes `expire` every 0.5 s while any deadline exists, because the time since its
last entry is lost when it fails. Example: a lease of 10 s is granted, and the leader fails after
8 s. The new leader finds at most about 2.5 s remaining, not 10 s. So a lease can end late, but
never early. A change of the leader delays its end by the time without a leader and by about 0.5 s,
not by a whole TTL.

Without a deadline, the leader proposes `expire` only once, after its election. It then checks its
own store every 0.5 s, and writes nothing.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from typing import Any, Final

from raftify.concurrency.lifespan import in_several_workers
from raftify.coordination.settings import SettingsService
from raftify.coordination.store.callers import MemberCaller
from raftify.coordination.store.key_values import KeyValueStore
from raftify.coordination.store.machine import CoordinationMachine
from raftify.coordination.store.watches import WatchHub
from raftify.errors import LocalApplyPending, NodeStopped, OutcomeUnknown, Rejected, StorageLocked
from raftify.raft.api.monitor import NodeMonitor
from raftify.raft.api.raft import Raft
from raftify.raft.config import Config
from raftify.raft.config.protection import with_arguments
from raftify.raft.service import Service

#: The longest and the shortest time between two rounds of `expire`, in seconds. The shortest time
#: lets one command handle many leases whose deadlines are close together.
_MAX_INTERVAL: Final = 0.5
_MIN_INTERVAL: Final = 0.05


class EmbeddedMember:
    """The node of `serve`. `options` are the arguments of `Raft.open`."""

    def __init__(self, *, address: str, config: Config | None = None, **options: Any) -> None:
        config = with_arguments(config)
        self._options = {"address": address, "config": config, **options}
        # Raise TypeError for a wrong argument name now, not when the `with` block begins.
        inspect.signature(Raft.open).bind(None, **self._options)
        self._raft: Raft[CoordinationMachine] | None = None
        #: Exists before the node does, so that health checks work during the start and after its
        #: failure.
        self.monitor = NodeMonitor(str(address), config)

    @property
    def raft(self) -> Raft[CoordinationMachine]:
        if self._raft is None:
            raise NodeStopped("the node is not running: use it inside its `with` block")
        return self._raft

    @asynccontextmanager
    async def open(self) -> AsyncIterator[MemberCaller]:
        """Run the node during the block, and provide its caller."""
        async with AsyncExitStack() as stack:
            self.monitor.has_failed_to_start = False
            try:
                opening = Raft.open(CoordinationMachine(), **self._options)
                self._raft = await stack.enter_async_context(opening)
            except BaseException as error:
                self.monitor.has_failed_to_start = True
                if isinstance(error, StorageLocked):
                    raise in_several_workers(
                        error, server="raftify-cli serve", client="connect(cluster)"
                    ) from None
                raise
            self.monitor.follow(self._raft.monitor)
            yield MemberCaller(self._raft)


@asynccontextmanager
async def run_member(node: MemberCaller) -> AsyncIterator[WatchHub]:
    """Run the tasks of a member during the block, and provide its watches.

    While the member is the leader, it also ends due leases and accepts changes of the limits.
    """
    node.raft.extension.serve(Service(request=SettingsService(node.raft).request))
    hub = WatchHub(node)
    expiry = node.raft.on_leader_change(partial(_expire_leases, node))
    watching = asyncio.create_task(hub.run(), name="raftify-watches")

    async def end_watches() -> None:
        """End the watches if the node stops inside the block, for example after `raft.leave`."""
        with suppress(Exception):  # the `with` block of the node raises its error
            await node.raft.wait_until_stopped()
        watching.cancel()

    tasks = [watching, asyncio.create_task(end_watches())]
    try:
        yield hub
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
        await expiry.close()


async def _expire_leases(node: MemberCaller, _term: int) -> None:
    """Propose `expire` whenever it is due. This runs while the member is the leader."""
    local = node.stale()
    # The time until the next deadline, or None without one. It begins at 0, so that each new leader
    # proposes `expire` once. `MemberCaller` and the recovery of the store rely on this command.
    seconds: float | None = 0.0
    while True:
        # After an error, the next round tries again.
        with suppress(Rejected, OutcomeUnknown, LocalApplyPending, NodeStopped):
            while seconds is not None and await node.call(KeyValueStore.expire):
                pass  # more leases can be due; other commands can run between two calls
            was_idle = seconds is None
            seconds = await local.read(lambda store: store.seconds_until_expiry())
            if was_idle and seconds is not None:
                # A deadline has appeared during the sleep. `seconds` is too high, because the clock
                # may not have advanced since then. `expire` updates the clock.
                continue
        await asyncio.sleep(
            _MAX_INTERVAL if seconds is None else min(max(seconds, _MIN_INTERVAL), _MAX_INTERVAL)
        )
