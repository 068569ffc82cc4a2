"""Measure the speed of the Raft core alone.

Three RawNodes run in one process with logs in memory: without encoding, disk, network and event
loop. An entry is counted when all three nodes have delivered it for application. `make bench`
measures a complete cluster.
"""

from __future__ import annotations

import argparse
import cProfile
import platform
import pstats
import random
import statistics
import time
from collections.abc import Callable, Sequence

from raftify.core.config import RaftConfig
from raftify.core.raw_node import RawNode
from raftify.core.types import ConfState, Entry, HardState, Message, Snapshot, SnapshotMetadata
from tests.support.core.memory_storage import MemoryStorage

ENTRY = b"x" * 100
#: Number of entries that remain after a compaction.
_KEPT_ENTRIES = 20_000
_ROUNDS = 5


class Member:
    """A RawNode with a minimal driver. It stores the log in memory and counts committed entries."""

    def __init__(self, node_id: int, voters: Sequence[int]) -> None:
        self.storage = MemoryStorage()
        metadata = SnapshotMetadata(ConfState(voters=tuple(voters)), 1, 1)
        self.storage.apply_snapshot(Snapshot(metadata=metadata))
        self.storage.set_hardstate(HardState(term=1, commit=1))
        config = RaftConfig(id=node_id)
        self.raw = RawNode(config, self.storage, random=random.Random(node_id))
        self.applied = 0

    def process(self) -> list[Message]:
        """Process one Ready and return the messages to send."""
        raw = self.raw
        ready = raw.ready()
        if ready.entries:
            self.storage.append(ready.entries)
        if ready.hs is not None:
            self.storage.set_hardstate(ready.hs)
        light = raw.advance_append(ready)
        if ready.committed_entries or light.committed_entries:
            self.applied += len(ready.committed_entries) + len(light.committed_entries)
            raw.advance_apply()
        return [*ready.messages, *ready.persisted_messages, *light.messages]

    def compact_log(self) -> None:
        """Delete old entries if the log is long."""
        last = self.storage.last_index()
        if last - self.storage.first_index() > 2 * _KEPT_ENTRIES:
            self.storage.compact(last - _KEPT_ENTRIES)


class Cluster:
    """Connected members. Node 1 is the leader."""

    def __init__(self, size: int) -> None:
        voters = range(1, size + 1)
        self.members = {node_id: Member(node_id, voters) for node_id in voters}
        self.leader = self.members[1]
        self.leader.raw.campaign()
        self.deliver()
        if self.leader.raw.raft.leader_id != 1:
            raise RuntimeError("node 1 was not elected")

    def deliver(self) -> None:
        """Process Readies and deliver messages until there are none left."""
        members = self.members
        while True:
            sent: list[Message] = []
            for member in members.values():
                if member.raw.has_ready():
                    sent += member.process()
            if not sent:
                return
            for message in sent:
                members[message.to].raw.step(message)

    def write(self, entries: int, batch: int) -> None:
        """Propose `entries` in batches. Each batch is committed before the next one starts."""
        raw = self.leader.raw
        for _ in range(entries // batch):
            if batch == 1:
                raw.propose(b"", ENTRY)
            else:
                raw.propose_batch([Entry(data=ENTRY) for _ in range(batch)])
            self.deliver()
        for member in self.members.values():
            member.compact_log()


def seconds(work: Callable[[], None]) -> float:
    """Return the median CPU time of `work` in seconds. The first run is a warm-up."""
    work()
    times = []
    for _ in range(_ROUNDS):
        started = time.process_time()
        work()
        times.append(time.process_time() - started)
    return statistics.median(times)


def entries_per_second(entries: int, batch: int) -> float:
    """Return the number of entries per second for batches of this size."""
    cluster = Cluster(3)
    entries -= entries % batch
    return entries / seconds(lambda: cluster.write(entries, batch))


def leader_tick(peers: int, ticks: int) -> float:
    """Return the CPU time of an idle leader per tick in seconds, including creating heartbeats."""
    cluster = Cluster(peers + 1)
    leader = cluster.leader
    # The messages are not delivered, so only the leader is measured. It must not step down.
    leader.raw.raft.check_quorum = False

    def work() -> None:
        for _ in range(ticks):
            leader.raw.tick()
            leader.process()

    return seconds(work) / ticks


def follower_tick(peers: int, ticks: int) -> float:
    """Return the CPU time of an idle follower per tick in seconds."""
    raw = Cluster(peers + 1).members[2].raw

    def work() -> None:
        for _ in range(ticks):
            raw.tick()
            raw.raft.election_elapsed = 0

    return seconds(work) / ticks


def report(entries: int, ticks: int) -> None:
    """Print the table."""
    platform_name = f"CPython {platform.python_version()}, {platform.machine()}"
    print(f"{platform_name}: CPU time, median of {_ROUNDS} runs")
    print(f"\n{'100-byte entries, three nodes':<32}{'entries/s':>12}{'us/entry':>10}")
    for batch in (1, 64, 1024):
        rate = entries_per_second(entries, batch)
        name = "one at a time" if batch == 1 else f"in batches of {batch:,}"
        print(f"{name:<32}{rate:>12,.0f}{1e6 / rate:>10.1f}")
    print(f"\n{'one tick without writes':<32}{'3 peers, us':>12}{'7 peers, us':>12}")
    for name, measure in (
        ("leader, with heartbeats", leader_tick),
        ("follower", follower_tick),
    ):
        costs = [1e6 * measure(peers, ticks) for peers in (3, 7)]
        print(f"{name:<32}{costs[0]:>12.2f}{costs[1]:>12.2f}")


def profile(entries: int, batch: int) -> None:
    """Print the functions that take the most time."""
    cluster = Cluster(3)
    profiler = cProfile.Profile()
    profiler.runcall(cluster.write, entries, batch)
    pstats.Stats(profiler).sort_stats("tottime").print_stats(30)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0] if __doc__ else "")
    parser.add_argument("--entries", type=int, default=20_480, help="number of entries per run")
    parser.add_argument("--ticks", type=int, default=20_000, help="number of ticks per run")
    parser.add_argument(
        "--profile", type=int, metavar="BATCH", help="only profile batches of this size"
    )
    arguments = parser.parse_args()
    if arguments.profile:
        profile(arguments.entries, arguments.profile)
    else:
        report(arguments.entries, arguments.ticks)


if __name__ == "__main__":
    main()
