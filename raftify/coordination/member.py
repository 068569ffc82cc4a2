"""A member of the coordination service: its node and its tasks."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from typing import Any, Final

from raftify.coordination.settings import SettingsService
from raftify.coordination.store.callers import MemberCaller
from raftify.coordination.store.key_values import KeyValueStore
from raftify.coordination.store.machine import CoordinationMachine
from raftify.coordination.store.watches import WatchHub
from raftify.errors import LocalApplyPending, NodeStopped, OutcomeUnknown, Rejected
from raftify.raft.api.monitor import NodeMonitor
from raftify.raft.api.raft import Raft
from raftify.raft.config import Config
from raftify.raft.config.protection import with_arguments
from raftify.raft.service import Service

#: Seconds between two calls of `expire`. The time since the last one is lost with the leader.
_MAX_INTERVAL: Final = 0.5
_MIN_INTERVAL: Final = 0.05


class EmbeddedMember:
    """The node of `serve`. `options` are the arguments of `Raft.open`."""

    def __init__(self, *, address: str, config: Config | None = None, **options: Any) -> None:
        config = with_arguments(config)
        self._options = {"address": address, "config": config, **options}
        inspect.signature(Raft.open).bind(None, **self._options)  # reports a wrong name now
        self._raft: Raft[CoordinationMachine] | None = None
        self.monitor = NodeMonitor(str(address), config)

    @property
    def raft(self) -> Raft[CoordinationMachine]:
        if self._raft is None:
            raise NodeStopped("the node is not running: use it inside its `with` block")
        return self._raft

    @asynccontextmanager
    async def open(self) -> AsyncIterator[MemberCaller]:
        async with AsyncExitStack() as stack:
            self.monitor.has_failed_to_start = False
            try:
                opening = Raft.open(CoordinationMachine(), **self._options)
                self._raft = await stack.enter_async_context(opening)
            except BaseException:
                self.monitor.has_failed_to_start = True
                raise
            self.monitor.follow(self._raft.monitor)
            yield MemberCaller(self._raft)


@asynccontextmanager
async def run_member(node: MemberCaller) -> AsyncIterator[WatchHub]:
    """Serve watches. As the leader, end leases and change the settings."""
    node.raft.serve(Service(request=SettingsService(node.raft).request))
    hub = WatchHub(node)
    expiry = node.raft.on_leader_change(partial(_expire_leases, node))
    watching = asyncio.create_task(hub.run(), name="raftify-watches")

    async def end_watches() -> None:
        """The node can stop inside the block, for example with `raft.leave`."""
        with suppress(Exception):  # the block of the node raises it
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
    local = node.stale()
    seconds: float | None = 0.0
    while True:
        with suppress(Rejected, OutcomeUnknown, LocalApplyPending, NodeStopped):
            while seconds is not None and await node.call(KeyValueStore.expire):
                pass  # other commands run between the steps
            was_idle = seconds is None
            seconds = await local.read(lambda store: store.seconds_until_expiry())
            if was_idle and seconds is not None:
                continue  # the clock has stood still since the lease was granted
        await asyncio.sleep(
            _MAX_INTERVAL if seconds is None else min(max(seconds, _MIN_INTERVAL), _MAX_INTERVAL)
        )
