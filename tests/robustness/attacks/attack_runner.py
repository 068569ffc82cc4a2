"""Runs attacks on a cluster of three real processes and measures their effect.

During each attack, a regular client continuously writes entries. After the attack, the target must
return to its previous state. `Cost.faults` lists the violations: changes to the cluster, failed or
slow writes of the client, and excessive memory.
"""

from __future__ import annotations

import asyncio
import gc
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import Any

from raftify.api.client.client import create_client
from raftify.errors import RaftifyError
from raftify.settings.peers import Peer
from tests.robustness.attacks.memory_limits import (
    ELECTION_TIMEOUT,
    SETTINGS,
    max_increase_mib,
    max_remaining_mib,
)
from tests.support.attacks.target import LEARNER_IDS, LEARNER_STORE_ID, Attack, Target, adding
from tests.support.ports import free_address
from tests.support.processes import NodeProcess, ProcessCluster

#: If an attack takes longer than this, the client must have written at least one entry. In seconds.
_MIN_WRITE_INTERVAL = 0.5
#: Timeout for a write of the client, in seconds.
_WRITE_TIMEOUT = 30.0
#: Maximum time until a node has released the resources of an attack, in seconds.
_RECOVERY_TIMEOUT = 20.0
#: Number of additional descriptors and tasks that a node may keep: for new connections of other
#: nodes, and for up to 16 non-members to which it connects.
_MAX_EXTRA_DESCRIPTORS, _MAX_EXTRA_TASKS = 8, 24
MIB = 1 << 20


@dataclass
class Cost:
    """The effect of one attack.

    Memory is the anonymous memory of the process in MiB, without mapped files. Write times are in
    seconds.
    """

    attack: str
    seconds: float = 0.0
    before_mib: int = 0
    peak_mib: int = 0
    after_mib: int = 0
    writes_before: float = 0.0
    writes_during: float = 0.0
    worst_write: float = 0.0
    faults: list[str] = field(default_factory=list)

    def __str__(self) -> str:
        return (
            f"{self.attack:24} {self.seconds:6.1f} s   memory {self.before_mib:4} -> "
            f"{self.peak_mib:4} -> {self.after_mib:4} MiB   writes/s {self.writes_before:5.0f} -> "
            f"{self.writes_during:5.0f}, worst {self.worst_write:5.2f} s   "
            f"{'; '.join(self.faults) or 'ok'}"
        )


class AttackRunner:
    """Runs attacks on a node of a cluster, one after the other.

    Args:
        cluster: three nodes.
        worst_write: maximum duration of a write by the regular client, in seconds.
        hold: for how many seconds attacks keep connections and calls open.
    """

    def __init__(
        self, cluster: ProcessCluster, *, worst_write: float = ELECTION_TIMEOUT, hold: float = 2.0
    ) -> None:
        self.cluster = cluster
        self.latencies: list[float] = []
        self._worst_write = worst_write
        self._hold = hold
        self._initial_memory = {node.address: _memory(node) for node in cluster.nodes}
        self._written = asyncio.Event()
        self._write_error: RaftifyError | None = None
        self._stop = False

    async def run(
        self, attack: Attack, random: Random, *, leader: bool = True, hold: float = 0.0
    ) -> Cost:
        """Attack the leader, or a follower, and return the effect.

        `hold` replaces the default of the runner if it is not 0.
        """
        leader_node = await self.cluster.leader()
        attacked = (
            leader_node if leader else next(n for n in self.cluster.nodes if n is not leader_node)
        )
        target = await Target.look_up(attacked.address, hold or self._hold)
        cost = Cost(f"{attack.__name__}{'' if leader else ' (follower)'}")
        before = [await _node_state(node) for node in self.cluster.nodes]
        cost.before_mib = _memory(attacked)
        _reset_peak(attacked)
        cost.writes_before, _ = await self._measure_writes(self._hold / 8)
        start, first_write = time.monotonic(), len(self.latencies)
        await attack(target, random)
        cost.seconds = time.monotonic() - start
        acknowledged = len(self.latencies) - first_write
        await self._wait_for_write()
        cost.writes_during = acknowledged / max(cost.seconds, 0.01)
        cost.worst_write = max(self.latencies[first_write:])
        cost.peak_mib = _peak(attacked)
        gc.collect()  # closes connections of the attack that are no longer referenced
        cost.faults += await self._wait_for_recovery(attacked, before)
        cost.after_mib = _memory(attacked)
        cost.faults += exceeded_limits(
            cost,
            limit_mib=max_increase_mib(attack),
            acknowledged=acknowledged,
            worst_write=self._worst_write,
        )
        return cost

    async def write(self) -> None:
        """Propose one entry after the other until `stop` is called, as a regular client."""
        addresses = [node.address for node in self.cluster.nodes]
        async with create_client(addresses, timeout=_WRITE_TIMEOUT) as client:
            while not self._stop:
                start = time.monotonic()
                try:
                    await client.propose(b"honest")
                except RaftifyError as error:
                    # `_wait_for_write` raises this error.
                    self._write_error = error
                    raise
                finally:
                    self._written.set()
                self.latencies.append(time.monotonic() - start)

    def stop(self) -> None:
        self._stop = True

    async def _measure_writes(self, seconds: float) -> tuple[float, float]:
        mark = len(self.latencies)
        await asyncio.sleep(seconds)
        await self._wait_for_write()
        found = self.latencies[mark:]
        return len(found) / seconds, max(found)

    async def _wait_for_write(self) -> None:
        mark = len(self.latencies)
        # Longer than the timeout of the client, whose error is more specific. `exceeded_limits`
        # checks the duration of the writes.
        async with asyncio.timeout(2 * _WRITE_TIMEOUT):
            while len(self.latencies) <= mark:
                if self._write_error is not None:
                    raise self._write_error
                self._written.clear()
                await self._written.wait()

    async def _wait_for_recovery(
        self, attacked: NodeProcess, before: list[dict[str, Any]]
    ) -> list[str]:
        """Wait until the node is in its previous state, and return the remaining differences."""
        deadline = time.monotonic() + _RECOVERY_TIMEOUT
        while True:
            states = [await _node_state(node) for node in self.cluster.nodes]
            faults = [f for old, new in zip(before, states, strict=True) for f in changes(old, new)]
            leftovers = attacked.log_dir.rglob("*.tmp")
            faults += [f"temporary file {path.name} was not deleted" for path in leftovers]
            extra_memory = _memory(attacked) - self._initial_memory[attacked.address]
            if extra_memory > max_remaining_mib():
                # Each thread that processed a large request may keep freed memory in its arena.
                await attacked.ask("trim")
                extra_memory = _memory(attacked) - self._initial_memory[attacked.address]
            if extra_memory > max_remaining_mib():
                faults.append(f"uses {extra_memory} MiB more than before the first attack")
            if not faults or time.monotonic() > deadline:
                return faults
            await asyncio.sleep(0.25)


def exceeded_limits(
    cost: Cost, *, limit_mib: int, acknowledged: int, worst_write: float
) -> list[str]:
    """Return the violations of the limits for write times and memory.

    `acknowledged` is the number of writes that were acknowledged during the attack.
    """
    faults = []
    # A short attack can end before the first write.
    if acknowledged < max(int(cost.seconds / worst_write), cost.seconds > _MIN_WRITE_INTERVAL):
        faults.append(f"only {acknowledged} writes in {cost.seconds:.1f} s")
    if cost.worst_write > worst_write:
        faults.append(f"a write took more than {worst_write:g} s")
    if cost.peak_mib > cost.before_mib + limit_mib:
        faults.append(f"memory increased by more than {limit_mib} MiB")
    return faults


def changes(old: dict[str, Any], new: dict[str, Any]) -> list[str]:
    """Return the differences between two states of a node that no attack may cause."""
    node = f"node {old['node_id']}"
    same = ("term", "leader_id", "role", "voters", "learners", "addresses", "max_id_kept", "counts")
    faults = [f"{node}: {k} {old[k]} -> {new[k]}" for k in same if old[k] != new[k]]
    limits = {"descriptors": _MAX_EXTRA_DESCRIPTORS, "tasks": _MAX_EXTRA_TASKS}
    for what, max_increase in limits.items():
        if new[what] > old[what] + max_increase:
            faults.append(f"{node}: {what} {old[what]} -> {new[what]}")
    return faults


async def _node_state(node: NodeProcess) -> dict[str, Any]:
    dump = await node.ask("dump")
    dump["voters"] = dump["membership"]["voters"]
    dump["learners"] = dump["membership"]["learners"]
    dump["addresses"] = {i: p["address"] for i, p in dump["membership"]["peers"].items()}
    dump["max_id_kept"] = dump["membership"]["max_id"] < 1 << 20
    dump["descriptors"] = _descriptors(node)
    return dict(dump)


def _descriptors(node: NodeProcess) -> int:
    return len(list(Path(f"/proc/{node.process.pid}/fd").iterdir()))


def _status(node: NodeProcess, name: str) -> int:
    text = Path(f"/proc/{node.process.pid}/status").read_text()
    return int(next(line for line in text.splitlines() if line.startswith(name)).split()[1]) // 1024


def _memory(node: NodeProcess) -> int:
    return _status(node, "RssAnon")


def _peak(node: NodeProcess) -> int:
    # The kernel has no peak value for anonymous memory alone. The size of mapped files only
    # increases here.
    return _status(node, "VmHWM") - _status(node, "RssFile")


def _reset_peak(node: NodeProcess) -> None:
    Path(f"/proc/{node.process.pid}/clear_refs").write_text("5")


@asynccontextmanager
async def attacked_cluster(
    directory: Path, *, worst_write: float = ELECTION_TIMEOUT, hold: float = 2.0, **settings: Any
) -> AsyncIterator[AttackRunner]:
    """Start three nodes and a client that writes continuously, and yield the runner.

    `settings` replace those in `SETTINGS`. Raise the client's error at the end if a write failed.
    """
    machine = ("--machine", "tests.robustness.state_machine:Sink")
    async with ProcessCluster(directory, **SETTINGS | settings) as cluster:
        first_node = await cluster.add(*machine)
        for _ in range(2):
            await cluster.add("--peer", first_node.address, *machine)
        async with create_client(first_node.address) as client:
            for node_id in LEARNER_IDS:
                await client.change_config(adding(Peer(node_id, free_address(), LEARNER_STORE_ID)))
        runner = AttackRunner(cluster, worst_write=worst_write, hold=hold)
        writing = asyncio.create_task(runner.write())
        try:
            yield runner
        finally:
            runner.stop()
            await asyncio.wait((writing,), timeout=60)
            writing.cancel()
        await asyncio.gather(writing)
        for node in cluster.nodes:
            assert await node.quit() == 0
