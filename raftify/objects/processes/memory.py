"""One memory limit for all children of a member, on Linux.

If a container exceeds its memory limit, Kubernetes kills all its processes, also the member. So the
kernel must never find that limit exceeded. A fixed share for each child would be too small for a
large command, because there can be dozens of children. A cgroup for the children needs rights that
a container does not have. So the template measures the children, and kills one in time.

The children and the programs that they have started may together use half of the memory of the
container, service or machine. This is their *budget*. It is smaller if the member and the template
leave less. The closer the children are to their budget, the more often the template measures them.

For example, the limit is 4 GiB, so the budget is 2 GiB. A command uses 1.2 GiB, an effect 50 MiB,
and a query grows without an end. At about 0.8 GiB, the template kills the child of the query.

The counters in /proc/PID/status are cheap, but they do not show all growth. They stay the same if a
child copies a page of the template by writing to it. And they add the mapped records to the shared
memory if the data directory is on a tmpfs. A *scan* of /proc/PID/smaps separates these, but it
takes time for each page, also of the records. So the template follows the counters, and scans a
child only if its page faults and its shared memory show that the result can have changed much.

Invariants:

- The child for commands is killed only if it uses more than three quarters of the budget.
  Otherwise the largest other child is killed.
- A child counts with the memory that it has added since its fork: new pages, copied pages, shared
  memory that it has mapped for writing, and open files in memory that have no name (memfd).
- Mapped files on a disk do not count, because the kernel can free their pages. Neither do read-only
  maps on a tmpfs, such as the records, because the end of the child would not free them.
- An idle child is not measured again. All children together can grow by half of the free memory
  without a scan. The free memory is the rest of the budget and half of the reserve.
"""

from __future__ import annotations

import math
import mmap
import os
import re
import stat
import sys
import time
from collections import Counter
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass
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
_SHARED: Final = re.compile(rb"^RssShmem:\s+(\d+) kB", re.MULTILINE)
_DATA: Final = re.compile(rb"^VmData:\s+(\d+) kB", re.MULTILINE)
#: One map in /proc/PID/smaps, with its permissions, device, inode and lines of fields.
_MAP: Final = re.compile(rb"\w+-\w+ (\S+) \w+ (\w+):(\w+) (\d+).*\n((?:[A-Z].*\n)+)")
_FIELD: Final = re.compile(rb"^(Pss|Private_Dirty|Anonymous|Swap|SwapPss): +(\d+)", re.MULTILINE)
#: The device of a tmpfs in /proc/self/mountinfo.
_TMPFS: Final = re.compile(rb"^\d+ \d+ (\d+):(\d+) .* - tmpfs ", re.MULTILINE)
#: The device of an anonymous shared map in /proc/PID/maps, as two hexadecimal numbers.
_ANONYMOUS_SHARED: Final = re.compile(rb" (\w+):(\w+) \d+ +/dev/zero \(deleted\)$", re.MULTILINE)

#: The device and the inode of a file.
_FileId = tuple[int, int]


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


@dataclass(frozen=True, slots=True)
class _Usage:
    """The cheap measurements of a child and its programs."""

    #: The nanoseconds of CPU time of each process, by its id.
    cpu_times: dict[int, int]
    #: The bytes of anonymous memory. A page counts for each process that has it.
    anonymous: int
    #: The bytes of shared memory, with the mapped records if they are on a tmpfs.
    shared: int
    #: The number of page faults. Each copy of a page causes one.
    faults: int
    #: The bytes of each open file that is in memory and has no name.
    files: dict[_FileId, int]


@dataclass(frozen=True, slots=True)
class _Scan:
    """The result of a scan of a child and its programs."""

    #: The measurements just before the scan.
    usage: _Usage
    #: The bytes that the child has added, without `usage.files`.
    size: int
    #: `_Usage.anonymous` as the scan has found it. The child runs between both measurements.
    anonymous: int

    def possible_error(self, now: _Usage, template: int) -> float:
        """Return the bytes by which the size can have changed, apart from new anonymous memory."""
        before = self.usage
        if now.cpu_times.keys() != before.cpu_times.keys():
            return math.inf
        shared = abs(now.shared - before.shared)
        # The scan has omitted the maps of open files. A map can remain after its file is closed.
        shared += sum(size for file, size in before.files.items() if file not in now.files)
        copied = (now.faults - before.faults) * mmap.PAGESIZE
        if len(now.cpu_times) == 1:
            return shared + min(copied, template)
        # Forks also copy pages from each other, and `exec` drops pages without freeing them.
        return shared + copied + abs(now.anonymous - self.anonymous)


class MemoryGuard:
    """Finds the children that must be killed for their memory. The template uses it.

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
        self._member = os.getppid()
        self._cores = min(os.cpu_count() or 1, _MAX_CORES)
        self._devices = _memory_devices()
        #: The files that the template has opened before its first fork. No child has added them.
        self._inherited = set(_unnamed_files(os.getpid(), self._devices))
        #: The last measurements and the last scan of each child.
        self._usages: dict[int, _Usage] = {}
        self._scans: dict[int, _Scan] = {}
        #: The bytes that the children could still take, at the last check.
        self._free = float(self.budget)

    def find_victims(self, pids: Collection[int], commands: Collection[int]) -> dict[int, int]:
        """Return the children to kill, each with its bytes, and set `check_at`.

        Args:
            pids: the children that are not being killed yet.
            commands: the children for commands.
        """
        template = _size(os.getpid())
        left = self._limit - self._reserve - _size(self._member) - template
        self.budget = max(min(self._limit // 2, left), 0)
        families = _families(pids)
        self._usages = {pid: self._usage(pid, family) for pid, family in families.items()}
        sizes = self._sizes(template)
        if sum(sizes.values()) > self.budget:
            # The first sizes can be too rough to choose a victim, if much memory was free before.
            self._free = self._reserve / 2
            sizes = self._sizes(template)
        victims = choose_victims(sizes, commands, self.budget)
        cores = min(self._cores, max(sum(map(len, families.values())), 1))
        # Half of the reserve is for the growth beyond the budget.
        self._free = max(self.budget - sum(sizes.values()), 0) + self._reserve / 2
        seconds = min(max(self._free / (cores * _MAX_GROWTH), _MIN_INTERVAL), _MAX_INTERVAL)
        self.check_at = time.monotonic() + seconds
        return victims

    def _usage(self, child: int, family: list[int]) -> _Usage:
        """Measure a child and its programs, unless none of them has run since the last check."""
        cpu_times = {pid: _cpu_time(pid) for pid in family}
        if (last := self._usages.get(child)) and last.cpu_times == cpu_times:
            return last
        status = b"".join(_read(f"/proc/{pid}/status") for pid in family)
        files: dict[_FileId, int] = {}
        for pid in family:
            files |= _unnamed_files(pid, self._devices)
        files = {file: size for file, size in files.items() if file not in self._inherited}
        faults = sum(map(_faults, family))
        return _Usage(cpu_times, _sum(_RESIDENT, status), _sum(_SHARED, status), faults, files)

    def _sizes(self, template: int) -> dict[int, int]:
        """Return the bytes of each child with its programs. `template` is the template's size."""
        # A child is scanned if its size can be wrong by more than these bytes.
        tolerance = self._free / 2 / max(len(self._usages), 1)
        scans = {}
        sizes = {}
        for pid, usage in self._usages.items():
            # At its fork, a child has the pages of the template, and has added nothing.
            at_fork = _Scan(_Usage({pid: 0}, template, 0, 0, {}), 0, template)
            scan = self._scans.get(pid, at_fork)
            if scan.possible_error(usage, template) > tolerance:
                scan = _scan(usage, self._devices, template)
            scans[pid] = scan
            growth = 0 if scan.usage is usage else usage.anonymous - scan.anonymous
            sizes[pid] = max(scan.size + growth, 0) + sum(usage.files.values())
        self._scans = scans
        return sizes

    def limit_allocations(self) -> None:
        """Let an allocation beyond the budget raise MemoryError. A child calls this.

        The limit also holds while the template does not run. But it counts reserved memory, too,
        such as the stacks of threads. So it is only for children without threads.
        """
        if sys.platform == "linux":
            import resource  # noqa: PLC0415 - Windows does not have it

            soft, hard = resource.getrlimit(resource.RLIMIT_DATA)
            if soft == resource.RLIM_INFINITY and (used := _sum(_DATA, _read("/proc/self/status"))):
                # The template normally acts first. Otherwise a child with a leak would stay, and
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


def _families(pids: Collection[int]) -> dict[int, list[int]]:
    """Return the processes of each child: the child, and then the programs that it has started."""
    families = {pid: [pid, *_descendants(pid)] for pid in pids}
    # The template inherits a program whose parent has ended. It stays in the group of its child.
    for orphan in _children(os.getpid()):
        with suppress(OSError, KeyError):
            if orphan not in families:
                families[os.getpgid(orphan)] += [orphan, *_descendants(orphan)]
    return families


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


def _memory_devices() -> set[int]:
    """Return the devices whose files are in memory."""
    mounts = _TMPFS.findall(_read("/proc/self/mountinfo"))
    devices = {os.makedev(int(major), int(minor)) for major, minor in mounts}
    # Anonymous shared memory, memfd and System V have one device, which is not mounted. A map shows
    # it. A memfd would do so, too, but the CPython of conda-forge lacks `os.memfd_create`.
    with suppress(OSError), mmap.mmap(-1, mmap.PAGESIZE):
        shared = _ANONYMOUS_SHARED.findall(_read("/proc/self/maps"))
        devices |= {os.makedev(int(major, 16), int(minor, 16)) for major, minor in shared}
    return devices


def _unnamed_files(pid: int, devices: set[int]) -> dict[_FileId, int]:
    """Return the bytes of each open file on `devices` that has no name. It need not be mapped."""
    files = {}
    with suppress(OSError):
        for descriptor in os.listdir(f"/proc/{pid}/fd"):  # noqa: PTH208 - faster
            path = f"/proc/{pid}/fd/{descriptor}"
            with suppress(OSError):
                # Other files get no `stat`, because it can block on a network file system.
                if os.readlink(path).endswith(" (deleted)"):  # noqa: PTH115 - faster
                    file = Path(path).stat()
                    # A read-only file can be the previous records. The link has the access mode.
                    if file.st_dev in devices and os.lstat(path).st_mode & stat.S_IWUSR:
                        files[file.st_dev, file.st_ino] = file.st_blocks * 512
    return files


def _cpu_time(pid: int) -> int:
    """Return the nanoseconds of CPU time of a process. If it is unknown, each result differs."""
    if sys.platform == "linux":
        with suppress(OSError):
            # This is the clock id of `clock_getcpuclockid`, which Python does not offer.
            return time.clock_gettime_ns(~pid << 3 | 2)
    return time.monotonic_ns()


def _faults(pid: int) -> int:
    """Return the number of minor page faults of a process."""
    # The name of the program comes before these fields, and can contain spaces.
    fields = _read(f"/proc/{pid}/stat").rpartition(b")")[2].split()
    return int(fields[7]) if fields else 0


def _scan(usage: _Usage, devices: set[int], template: int) -> _Scan:
    """Find the memory that a child and its programs have added, from each of their maps."""
    anonymous = 0
    private = 0  # the anonymous pages that only one process has
    proportional = 0  # all anonymous pages, each divided by the number of its processes
    shared = 0
    for pid in usage.cpu_times:
        maps = _MAP.findall(_read(f"/proc/{pid}/smaps"))
        if not maps:  # a program with other rights shows only its counters
            size = _size(pid)
            anonymous += size
            proportional += size
        for permissions, major, minor, inode, lines in maps:
            fields = Counter({name: int(kib) << 10 for name, kib in _FIELD.findall(lines)})
            device = os.makedev(int(major, 16), int(minor, 16))
            is_counted = (device, int(inode)) in usage.files
            if permissions.endswith(b"p"):
                # A private map of a file has both pages of the file and anonymous copies.
                anonymous += fields[b"Anonymous"] + fields[b"Swap"]
                private += min(fields[b"Private_Dirty"], fields[b"Anonymous"])
                proportional += min(fields[b"Pss"], fields[b"Anonymous"]) + fields[b"SwapPss"]
            elif b"w" in permissions and device in devices and not is_counted:
                shared += fields[b"Pss"]
    # `private` lacks the pages that the child shares with its forks. `proportional` has them, but
    # also a part of the template's pages. That part is largest if no other child exists.
    processes = len(usage.cpu_times)
    inherited = template * processes // (processes + 1)
    return _Scan(usage, max(private, proportional - inherited) + shared, anonymous)


def _size(pid: int) -> int:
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
