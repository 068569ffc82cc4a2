"""kill -9 of members and of their child processes, while clients transfer money."""

from __future__ import annotations

import asyncio
import os
import signal
from collections import Counter
from pathlib import Path
from random import Random

import pytest

from addons.objects.tests.server.cluster import MEMBERS, ThreeProcesses, three_processes
from addons.objects.tests.server.ledger import Ledger
from raftify import OutcomeUnknown
from raftify_objects import CommandFailed
from tests.support.process_tree import descendants
from tests.support.programs import needs_proc, wait_for_exit

pytestmark = [pytest.mark.real, pytest.mark.slow, pytest.mark.timeout(300), needs_proc]

ACCOUNTS = "abcdefgh"


class Transfers:
    """Each reference is the source, the target and a number."""

    def __init__(self, cluster: ThreeProcesses[Ledger]) -> None:
        self.acknowledged, self.unknown = set[str](), set[str]()
        self.is_running = True
        self._client, self._random = cluster.client, Random(0)
        self._progress = asyncio.Event()
        self._number = 0

    async def write(self) -> None:
        while self.is_running:
            source, target = self._random.sample(ACCOUNTS, 2)
            self._number += 1
            reference = f"{source}{target}{self._number}"
            try:
                await self._client.call(Ledger.transfer, source, target, 1, reference)
            except OutcomeUnknown:
                self.unknown.add(reference)
            except CommandFailed as error:
                if "SIGKILL" not in str(error):
                    raise
            else:
                self.acknowledged.add(reference)
                self._progress.set()

    async def continue_for(self, count: int) -> None:
        count += len(self.acknowledged)
        while len(self.acknowledged) < count:
            self._progress.clear()
            await self._progress.wait()


async def inject_faults(cluster: ThreeProcesses[Ledger], transfers: Transfers) -> None:
    for _ in range(5):
        await transfers.continue_for(100)
        child, _ = await cluster.client.call(Ledger.processes)
        os.kill(child, signal.SIGKILL)
        await transfers.continue_for(100)
    for count in (1, 2, 3):  # the leader first
        leader = await cluster.leader()
        children = descendants(cluster.processes[leader].pid)
        victims = [(leader + i) % len(MEMBERS) for i in range(count)]
        await cluster.kill(*victims)
        await wait_for_exit(children, timeout=10)
        await cluster.start(*victims)
        await transfers.continue_for(300)
    with pytest.raises(CommandFailed, match="time limit"):
        await cluster.client.call(Ledger.hold_gil)
    await cluster.client.raft.admin.make_snapshot()
    await transfers.continue_for(300)


async def test_no_acknowledged_transfer_is_lost_or_doubled(tmp_path: Path) -> None:
    async with three_processes(Ledger, tmp_path, "child") as cluster:
        await cluster.start(*MEMBERS)
        for account in ACCOUNTS:
            await cluster.client.call(Ledger.open, account, 0)
        transfers = Transfers(cluster)
        async with asyncio.TaskGroup() as writers:
            for _ in range(32):
                writers.create_task(transfers.write())
            await inject_faults(cluster, transfers)
            transfers.is_running = False

        stored = await cluster.agreed(Ledger.references)
        assert set(stored.values()) == {1}
        assert stored.keys() - transfers.unknown == transfers.acknowledged
        paid, received = (Counter(reference[i] for reference in stored) for i in (0, 1))
        assert await cluster.agreed(Ledger.balances) == {a: received[a] - paid[a] for a in ACCOUNTS}
