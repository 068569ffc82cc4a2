"""The memory, the CPU time and the disk space of members, with their child processes."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from benchmarks.driver import Cluster

PSS, RSS = "anonymous PSS, MiB", "RSS, MiB"
DISK, CPU = "disk growth, MiB", "CPU, s"
#: A process or a file can disappear at any time.
_GONE = (FileNotFoundError, ProcessLookupError)


def _with_descendants(pid: int) -> Iterator[int]:
    yield pid
    with suppress(*_GONE):
        for thread in [*Path(f"/proc/{pid}/task").iterdir()]:
            with suppress(*_GONE):
                for child in (thread / "children").read_text().split():
                    yield from _with_descendants(int(child))


def _cpu_seconds(pid: int) -> float:
    user, system = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:13]
    return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")


def _memory_kib(pid: int) -> dict[str, int]:
    text = Path(f"/proc/{pid}/smaps_rollup").read_text()
    return {name: int(size) for name, size in re.findall(r"(\w+):\s+(\d+) kB", text)}


def _disk_mib(directory: Path) -> float:
    """Return the allocated space. The length of a sparse file would be too high."""
    blocks = 0
    for parent, _, names in os.walk(directory):
        for name in names:
            with suppress(*_GONE):
                blocks += Path(parent, name).stat().st_blocks
    return blocks * 512 / 2**20


class Usage:
    """The peaks of the largest member, and the CPU time of all members, from now on."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._peaks = dict.fromkeys((PSS, RSS, DISK), 0.0)
        self._disk_before = {i: _disk_mib(cluster.data_directory(i)) for i in cluster.nodes}
        #: The last value of each process. It stays when the process ends.
        self._cpu: dict[int, float] = {}
        self.sample()
        self._cpu_before = sum(self._cpu.values())

    def sample(self) -> None:
        for index, node in self._cluster.nodes.items():
            growth = _disk_mib(self._cluster.data_directory(index)) - self._disk_before[index]
            values = {PSS: 0.0, RSS: 0.0, DISK: growth}
            for pid in _with_descendants(node.pid):
                with suppress(*_GONE):
                    self._cpu[pid] = _cpu_seconds(pid)
                    memory = _memory_kib(pid)
                    values[PSS] += memory.get("Pss_Anon", 0) / 1024
                    values[RSS] += memory.get("Rss", 0) / 1024
            self._peaks = {name: max(peak, values[name]) for name, peak in self._peaks.items()}

    def values(self) -> dict[str, float]:
        return {**self._peaks, CPU: sum(self._cpu.values()) - self._cpu_before}
