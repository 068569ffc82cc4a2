"""Metrics of a process and its log directory, measured from outside."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

PAGE_KIB = 4


@dataclass(frozen=True, slots=True)
class Sample:
    """The metrics of one process at one time. Memory and disk in KiB, latencies in milliseconds.

    `memory_kib` is the anonymous memory of the process (RssAnon). Pages of mapped files belong to
    the page cache and are only included in `resident_kib`. Metrics that a process does not have are
    0.
    """

    seconds: float
    phase: str
    who: str
    memory_kib: int
    resident_kib: int
    descriptors: int
    threads: int
    tasks: int
    objects: int
    disk_kib: int
    log_kib: int
    writes: int
    p50_ms: float
    p99_ms: float


def memory_of(pid: int) -> tuple[int, int]:
    """Return RssAnon and VmRSS of a process in KiB."""
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    fields = dict(line.split(":", 1) for line in lines)
    return int(fields["RssAnon"].split()[0]), int(fields["VmRSS"].split()[0])


def descriptors_of(pid: int) -> int:
    return len(list(Path(f"/proc/{pid}/fd").iterdir()))


def threads_of(pid: int) -> int:
    return len(list(Path(f"/proc/{pid}/task").iterdir()))


def disk_kib(directory: Path) -> int:
    """Return the disk usage of the files below `directory`. Files may disappear meanwhile."""
    blocks = 0
    for path in directory.rglob("*"):
        try:
            blocks += path.stat().st_blocks
        except FileNotFoundError:
            continue
    return blocks // 2
