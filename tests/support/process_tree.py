"""Counts the processes below a member, with their descriptors and their memory."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

TIMEOUT = 60


def children(pid: int) -> list[int]:
    """Return the children of a process, also its zombies."""
    found = list[int]()
    with suppress(OSError):
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with suppress(OSError):
                found += map(int, (thread / "children").read_text().split())
    return found


def descendants(pid: int) -> list[int]:
    return [each for child in children(pid) for each in (child, *descendants(child))]


def is_alive(pid: int) -> bool:
    """Return False also for a zombie."""
    with suppress(OSError):
        return "\nState:\tZ" not in Path(f"/proc/{pid}/status").read_text()
    return False


def private_descriptors(pid: int) -> int:
    """Count the pipes, shared files and Unix sockets. Connections of gRPC vary, and are omitted."""
    lines = Path("/proc/net/unix").read_text().splitlines()
    sockets = {f"socket:[{line.split()[6]}]" for line in lines}
    count = 0
    for descriptor in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(OSError):
            target = str(descriptor.readlink())
            count += target in sockets or target.startswith(("pipe:", "/memfd:"))
    return count


def used_bytes(pid: int) -> int:
    """Return the memory that a cgroup would count for a process and its descendants."""
    total = 0
    for each in (pid, *descendants(pid)):
        with suppress(OSError):
            text = Path(f"/proc/{each}/smaps_rollup").read_text()
            total += sum(map(int, re.findall(r"Pss_Anon: +(\d+)", text))) << 10
    return total


async def eventually(holds: Callable[[], object]) -> None:
    async with asyncio.timeout(TIMEOUT):
        while not holds():  # noqa: ASYNC110 - other processes have no events
            await asyncio.sleep(0.02)


async def pid_in(file: Path) -> int:
    """Wait until a `Harm` has begun to wait, and return the id of its process."""
    await eventually(file.exists)
    return int(await asyncio.to_thread(file.read_text))
