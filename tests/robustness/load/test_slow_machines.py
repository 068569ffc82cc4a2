"""Clusters on machines that give each process a small share of a core."""

from __future__ import annotations

import asyncio
import signal
import time
from asyncio.subprocess import Process
from pathlib import Path

import pytest

from raftify.concurrency.tasks import settle
from raftify.transport.connection.authority import Authority
from tests.support.cli_process import Servers
from tests.support.programs import needs_proc, read_until

pytestmark = pytest.mark.slow


SHARE = 0.05
#: Seconds between two checks. A process can save no more CPU time than this.
STEP = 0.005


async def throttle(process: Process) -> None:
    """Pause the process while it has used more than its share, like a CPU limit of a container."""
    clock = ~process.pid << 3 | 2  # the result of clock_getcpuclockid(3) on Linux
    balance = credit = 0.0
    while True:
        before, balance = balance, SHARE * time.monotonic() - time.clock_gettime(clock)
        credit = min(credit + balance - before, STEP) if before else 0.0
        process.send_signal(signal.SIGCONT if credit > 0 else signal.SIGSTOP)
        await asyncio.sleep(STEP)


@pytest.mark.release
@needs_proc
@pytest.mark.timeout(400)
async def test_a_cluster_with_tls_forms_and_restarts_with_a_twentieth_of_a_core(
    tmp_path: Path,
) -> None:
    authority, servers = Authority.create(tmp_path / "certs"), Servers(tmp_path)
    options = [f"--certs={authority.issue(name, 'member')}" for name in "abc"]
    for _ in "form", "restart":
        async with servers:
            for address, option in zip(servers.addresses, options, strict=True):
                await servers.spawn(address, option)
            throttles = [asyncio.create_task(throttle(node)) for node in servers.nodes.values()]
            try:
                async with asyncio.timeout(150):
                    for node in servers.nodes.values():
                        await read_until(node, " serves ")
                assert not any(task.done() for task in throttles)
            finally:
                await settle(*throttles)
