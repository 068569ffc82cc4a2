"""A node can stop at any time: `run` returns, pending calls fail, and all resources are released.

This is row 64 of tests/known-bugs.md.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import subprocess
import sys
import threading
from contextlib import suppress
from pathlib import Path

import pytest

from raftify.errors import NodeStopped, OutcomeUnknown, RaftifyError
from raftify.node.node import RaftNode
from raftify.testing.simulation import SimulatedCluster, SimulatedNode
from tests.support.inspection import inside
from tests.support.local_cluster import LocalCluster
from tests.support.machines import Tally
from tests.support.simulation import simulated

ROOT = Path(__file__).resolve().parents[2]


class SlowRestore(Tally):
    async def snapshot(self) -> bytes:
        await asyncio.sleep(0.05)
        return await super().snapshot()

    async def restore(self, data: bytes) -> None:
        await asyncio.sleep(0.05)
        await super().restore(data)


async def keep_busy(node: SimulatedNode) -> None:
    """Call several methods of `node` concurrently, again and again, until it has stopped."""
    to = 1 + node.id % 3
    while node.running:
        calls = [
            node.raft.propose(b"x", timeout=1),
            node.raft.read_index(timeout=1),
            node.raft.admin.make_snapshot(timeout=1),
            node.raft.admin.transfer_leader(to, timeout=1),
            node.raft.admin.campaign(timeout=1),
        ]
        async with asyncio.timeout(5):
            results = await asyncio.gather(*calls, return_exceptions=True)
        assert all(not isinstance(r, BaseException) or isinstance(r, RaftifyError) for r in results)
        await asyncio.sleep(0.001)


@pytest.mark.slow
@pytest.mark.parametrize("how", ["quit", "cancel", "leave"])
def test_shutdown_at_any_time(how: str, caplog: pytest.LogCaptureFixture) -> None:
    """During restore, startup, elections, snapshots, leader transfers and proposals."""
    logger = logging.getLogger("tests.endings")
    caplog.set_level(logging.DEBUG, logger="tests.endings")

    async def end(cluster: SimulatedCluster, step: int) -> None:
        await cluster.initialize(3)  # half the work of `start`
        await asyncio.gather(*(cluster.nodes[2].raft.propose(b"x") for _ in range(10)))
        await cluster.wait_applied()
        node = cluster.nodes[1]
        await node.stop()
        node.start()
        calling = asyncio.create_task(keep_busy(node))
        await asyncio.sleep(0.004 * step)
        began = cluster.now
        if how == "cancel":
            assert node.task is not None
            node.task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await node.outcome()
        else:
            with suppress(RaftifyError):
                await (node.raft.quit() if how == "quit" else node.raft.leave(timeout=30))
            await node.stop()
            await node.outcome()
        assert node.released
        assert cluster.now - began < 35
        await calling
        with pytest.raises(NodeStopped):
            await node.raft.propose(b"late")

    # The simulation fails if a task is left running.
    for step in range(0, 30, 2):
        run = simulated(0, machine=SlowRestore, logger=logger, seed=step, snapshot_entries=3)
        run(end)(step)
    assert [r.message for r in caplog.records if r.levelno >= logging.ERROR] == []


@pytest.mark.slow
@simulated(1)
async def test_repeated_cancellation_during_shutdown_releases_all_resources(
    cluster: SimulatedCluster,
) -> None:
    node = cluster.nodes[1]
    node.disk_latency = 0.5
    proposal = asyncio.create_task(node.raft.propose(b"x"))
    await asyncio.sleep(0.01)
    assert node.task is not None
    for _ in range(5):
        node.task.cancel()
        await asyncio.sleep(0.01)
    with pytest.raises(asyncio.CancelledError):
        await node.outcome()
    assert node.released
    with pytest.raises(OutcomeUnknown):
        await proposal
    node.start()
    assert await node.raft.propose(b"y") == b"y:1"


@simulated(1)
async def test_run_can_be_called_only_once(cluster: SimulatedCluster) -> None:
    node = cluster.nodes[1]
    with pytest.raises(NodeStopped, match="can only run once"):
        await node.raft.run()
    assert await node.raft.propose(b"x") == b"x:1"
    raft_node = inside(node).part(RaftNode)
    await node.stop()
    with pytest.raises(NodeStopped, match="can only run once"):
        await raft_node.run()


class BrokenHandler(logging.Handler):
    broken = False

    def emit(self, record: logging.LogRecord) -> None:
        if self.broken:
            raise OSError("the log cannot be written")


@pytest.mark.slow
def test_a_failing_log_handler_stops_the_node_cleanly() -> None:
    handler, logger = BrokenHandler(), logging.getLogger("tests.broken")
    logger.propagate = False
    logger.addHandler(handler)
    logger.setLevel(logging.DEBUG)

    async def lose_the_log(cluster: SimulatedCluster) -> None:
        handler.broken = True
        (await cluster.leader()).crash()
        for node in cluster.running():
            async with asyncio.timeout(20):
                await node.ended()
            assert isinstance(node.failure, OSError)
            assert node.released
            with pytest.raises(NodeStopped):
                await node.raft.propose(b"x")
        handler.broken = False

    # The transport meets the exception, too, and continues. The simulation reports that at its end.
    with pytest.raises(AssertionError, match="reconnecting: OSError: the log cannot be written"):
        simulated(logger=logger)(lose_the_log)()
    assert not handler.broken  # the scenario has passed its checks
    logger.removeHandler(handler)


def count_file_descriptors() -> int:
    directory = Path("/proc/self/fd")
    return len(list(directory.iterdir())) if directory.exists() else 0


async def run_cluster(directory: Path) -> None:
    """Start a cluster of three real nodes, use it, remove a node, and stop the cluster."""
    async with LocalCluster(directory) as cluster:
        first = await cluster.grow_to(3)
        await asyncio.gather(*(first.raft.propose(f"k{i}".encode()) for i in range(100)))
        await first.raft.admin.make_snapshot()
        leaver = cluster.nodes.pop(3)
        await leaver.raft.leave()
        await leaver.task


@pytest.mark.slow
@pytest.mark.real
async def test_stopped_clusters_leak_no_resources(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The number of file descriptors, threads and tasks does not grow with each cluster."""
    counts = []
    for number in range(6):
        await run_cluster(tmp_path / str(number))
        gc.collect()
        tasks = asyncio.all_tasks() - {asyncio.current_task()}
        assert not [t for t in tasks if "raftify" in t.get_name()], tasks
        threads = [t.name for t in threading.enumerate() if t.name.startswith("raftify")]
        assert not threads
        counts.append(count_file_descriptors())
    assert counts[-1] <= counts[1] + 3, counts
    assert [r.message for r in caplog.records if r.levelno >= logging.ERROR] == []


PROGRAM_WITHOUT_QUIT = """
import asyncio, sys
from pathlib import Path
from tests.support.local_cluster import make_config
from tests.support.ports import free_address
from tests.support.machines import Tally
from raftify.api.raft import Raft
from raftify.storage.lmdb import LmdbStorage

async def main() -> None:
    # Disable the warnings of `-X dev` about slow callbacks, which depend on the load of the
    # machine.
    asyncio.get_running_loop().slow_callback_duration = 60
    config = make_config()
    storage = LmdbStorage.create(Path(sys.argv[1]), config)
    raft = Raft.bootstrap(1, free_address(), storage, Tally(), config)
    task = asyncio.create_task(raft.run())
    await raft.wait_for_leader()
    await raft.propose(b"x")
    print("done")

asyncio.run(main())
"""


@pytest.mark.slow
@pytest.mark.real
def test_a_program_without_quit_exits_without_errors(tmp_path: Path) -> None:
    """`asyncio.run` cancels all tasks at the end. This must not cause errors or block the exit."""
    ended = subprocess.run(
        [sys.executable, "-X", "dev", "-c", PROGRAM_WITHOUT_QUIT, str(tmp_path / "log")],
        cwd=ROOT, capture_output=True, text=True, timeout=40, check=False,
    )  # fmt: skip
    assert (ended.stdout, ended.stderr, ended.returncode) == ("done\n", "", 0)
