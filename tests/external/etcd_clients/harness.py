"""A cluster with faults, and functions that run external programs."""

from __future__ import annotations

import os
import signal
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from benchmarks.coordination import SERVERS
from benchmarks.driver import Cluster

FAULTS = ("SIGKILL", "SIGSTOP")
#: Adds a duration in seconds to the table at the end of the run.
Report = Callable[[str, float], None]


class Servers(Cluster):
    """Three members of raftify or etcd."""

    @property
    def is_etcd(self) -> bool:
        return self.program is SERVERS["etcd"]

    @property
    def endpoints(self) -> list[str]:
        return self.addresses[:3]

    @property
    def gateways(self) -> list[str]:
        return self.endpoints if self.is_etcd else self.addresses[3:]

    async def check(self) -> None:
        """Check that all members run and have logged no exception. Writes are not counted."""
        await self.find_leader()
        for node in self.nodes.values():
            assert "Traceback" not in node.log.read_text(), node.log.read_text()

    @asynccontextmanager
    async def failed_leader(self, fault: str) -> AsyncIterator[None]:
        """Send a signal to the leader and wait for a new one. Restore the member at the end."""
        await self.find_leader()
        index = self.leader_index
        node = self.nodes.pop(index)
        os.kill(node.pid, signal.Signals[fault])
        await self.find_leader()
        yield
        if fault == "SIGKILL":
            await self.start(index)
        else:
            os.kill(node.pid, signal.SIGCONT)
            self.nodes[index] = node
        await self.find_leader()
