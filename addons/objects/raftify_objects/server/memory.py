"""One memory limit for all children of a member, on Linux.

If a container exceeds its memory limit, Kubernetes kills all its processes, also the member. So the
kernel must never find that limit exceeded. A fixed share for each child would be too small for a
large command, because there can be dozens of children. A cgroup for the children needs rights that
a container does not have. So the member measures the children, and kills one in time.

The children and the programs that they have started may together use half of the memory of the
container, service or machine. This is their *budget*. It is smaller if the member and the imports
leave less. The closer the children are to their budget, the more often the member measures them.

For example, the limit is 4 GiB, so the budget is 2 GiB. A command uses 1.2 GiB, an effect 50 MiB,
and a query grows without an end. At about 0.8 GiB, the member kills the child of the query.

Invariants:

- The child for commands is killed only if it uses more than three quarters of the budget.
  Otherwise the largest other child is killed.
- A process counts with its anonymous memory beyond the size of its child after the import, which
  a fork shares. Shared memory does not count, and neither does a program whose parent has ended.
- A child counts in full during its import, so an import without an end is killed, too.
"""

from __future__ import annotations

import mmap
import os
import re
import sys
import time
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import Final

#: The share of the budget that the child for commands keeps against all other children.
_COMMANDS_SHARE: Final = 0.75
#: This part of the limit stays free, for the growth between two checks and for the kernel.
_RESERVE_SHARE: Final = 0.125
_MAX_RESERVE_BYTES: Final = 512 << 20
#: A smaller child is never killed. It is not the cause, and its successor would need as much.
_MIN_VICTIM_BYTES: Final = 16 << 20
#: The bytes per second that one core is assumed to fill with data, at most.
_MAX_GROWTH: Final = 4 << 30
#: More cores are not assumed to add to that, because they share the bandwidth of the memory.
_MAX_CORES: Final = 4
#: The limits for the seconds between two checks.
_MIN_INTERVAL: Final = 0.01
_MAX_INTERVAL: Final = 1.0
#: The directory of the cgroups, by the controllers in /proc/self/cgroup: none means version 2. With
#: each, the files that have a limit. Above `memory.high`, the kernel slows the member down, too.
_LIMIT_FILES: Final = {
    "": ("sys/fs/cgroup", ("memory.max", "memory.high")),
    "memory": ("sys/fs/cgroup/memory", ("memory.limit_in_bytes",)),
}
#: The fields of /proc/PID/status whose sum is the anonymous memory, without the shared memory.
_RESIDENT: Final = re.compile(rb"^(?:RssAnon|VmSwap):\s+(\d+) kB", re.MULTILINE)
_DATA: Final = re.compile(rb"^VmData:\s+(\d+) kB", re.MULTILINE)


def memory_limit(root: Path = Path("/")) -> int:
    """Return the bytes of the machine, or the lowest limit of this cgroup and its parents.

    A service of systemd has its limit in its own cgroup. A container can see its cgroup as the
    root, although /proc/self/cgroup names another path.
    """
    limit = os.sysconf("SC_PHYS_PAGES") * mmap.PAGESIZE
    for line in os.fsdecode(_read(f"{root}/proc/self/cgroup")).splitlines():
        _, controllers, path = line.split(":", 2)
        group = Path(path.lstrip("/"))
        for controller in _LIMIT_FILES.keys() & controllers.split(","):
            mount, names = _LIMIT_FILES[controller]
            for directory in (group, *group.parents):
                for name in names:
                    with suppress(OSError, ValueError):  # "max" means no limit
                        limit = min(limit, int((root / mount / directory / name).read_text()))
    return limit


class MemoryGuard:
    """Finds the children that must be killed for their memory. The member uses it.

    Args:
        limit: the result of `memory_limit`.

    Attributes:
        budget: the bytes for all children, at the last check.
        check_at: the time of the monotonic clock for the next check.
    """

    def __init__(self, limit: int) -> None:
        self.budget = limit // 2
        self.check_at = 0.0
        self._limit = limit
        self._reserve = min(int(limit * _RESERVE_SHARE), _MAX_RESERVE_BYTES)
        self._cores = min(os.cpu_count() or 1, _MAX_CORES)

    def find_victims(self, bases: dict[int, int], commands: Collection[int]) -> dict[int, int]:
        """Return the children to kill, each with its bytes, and set `check_at`.

        Args:
            bases: `Child.base` by process id, for the children that are not being killed yet.
            commands: the children for commands.
        """
        left = self._limit - self._reserve - size_of(os.getpid()) - sum(bases.values())
        self.budget = max(min(self._limit // 2, left), 0)
        families = {pid: [pid, *_descendants(pid)] for pid in bases}
        sizes = {
            pid: sum(max(size_of(each) - bases[pid], 0) for each in families[pid]) for pid in bases
        }
        victims = choose_victims(sizes, commands, self.budget)
        cores = min(self._cores, max(sum(map(len, families.values())), 1))
        # Half of the reserve is for the growth beyond the budget.
        free = max(self.budget - sum(sizes.values()), 0) + self._reserve / 2
        seconds = min(max(free / (cores * _MAX_GROWTH), _MIN_INTERVAL), _MAX_INTERVAL)
        self.check_at = time.monotonic() + seconds
        return victims

    def limit_allocations(self) -> None:
        """Let an allocation beyond the budget raise MemoryError. A child calls this.

        The limit also holds while the member does not run. But it counts reserved memory, too,
        such as the stacks of threads. So it is not for effects, which can have many threads.
        """
        if sys.platform == "linux":
            import resource  # noqa: PLC0415 - Windows does not have it

            soft, hard = resource.getrlimit(resource.RLIMIT_DATA)
            if soft == resource.RLIM_INFINITY and (used := _sum(_DATA, _read("/proc/self/status"))):
                # The member normally acts first. Otherwise a child with a leak would stay, and
                # all its calls would fail.
                soft = used + self._limit // 2 + self._reserve
                resource.setrlimit(resource.RLIMIT_DATA, (soft, hard))


def choose_victims(sizes: dict[int, int], commands: Collection[int], budget: int) -> dict[int, int]:
    """Return the items of `sizes` without which the others fit into `budget`."""
    victims = {}
    total = sum(sizes.values())
    for pid, size in sorted(sizes.items(), key=lambda item: -item[1]):
        if total <= budget or size < _MIN_VICTIM_BYTES:
            break
        if pid not in commands or size > budget * _COMMANDS_SHARE:
            victims[pid] = size
            total -= size
    return victims


def _descendants(pid: int) -> list[int]:
    found = _children(pid)
    for child in found:  # the list grows during the loop
        found += _children(child)
    return found


def _children(pid: int) -> list[int]:
    try:
        threads = os.listdir(f"/proc/{pid}/task")  # noqa: PTH208 - faster
    except OSError:
        return []
    lists = (_read(f"/proc/{pid}/task/{thread}/children") for thread in threads)
    return [int(child) for text in lists for child in text.split()]


def size_of(pid: int) -> int:
    """Return the bytes of anonymous memory of a process, or 0 if they are unknown."""
    return _sum(_RESIDENT, _read(f"/proc/{pid}/status"))


def _sum(fields: re.Pattern[bytes], text: bytes) -> int:
    return sum(map(int, fields.findall(text))) << 10


def _read(path: str) -> bytes:
    """Return the content of a file. It is empty if the process has ended, or there is no /proc."""
    try:
        with open(path, "rb", buffering=0) as file:  # noqa: PTH123 - faster
            return file.readall()
    except OSError:
        return b""
