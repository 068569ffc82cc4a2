"""The process that serves the disks of all machines, and cuts their power.

A power cut must stop the disks and the processes of several machines at the same moment, in the
middle of a chosen request. So one process has all disks, and it also kills the nodes.

For example, the test plans a cut of the machines m1 and m2 before the third sync of m1. When this
request arrives, both disks refuse all further changes, and both nodes get SIGKILL. The test waits
until the nodes have exited, and calls `restore_power` for each disk. That loses unsynced data.

The test controls this process by commands on its standard input; see `PowerCluster`.

Invariants:

- A node gets SIGKILL before its disk refuses a request. So it never sees the error, just as a
  machine without power sees none.
- The process exits when the test exits. Its mounts are in the mount namespace of the test, which
  the kernel removes with the last process.
"""

from __future__ import annotations

import asyncio
import errno
import os
import re
import signal
import sys
import threading
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from random import Random

from examples.support.children import serve_commands
from tests.robustness.chaos.power.file_system import Mount
from tests.robustness.chaos.power.model import LOSSES, os_error
from tests.support.linux import pidfd_open, pidfd_send_signal


@dataclass
class _Cut:
    """A planned power cut; see `Disks.plan_cut`.

    Attributes:
        processes: a pidfd for the node of each disk. Unlike a process id, it cannot refer to
            another process after the node has exited.
        after: the step that must occur before any step counts; None if it has occurred.
        step: the step before which the power has failed; "" if it has failed between two steps, and
            None if it has not failed yet.
    """

    processes: dict[str, int]
    watched_disk: str
    pattern: re.Pattern[str]
    steps_left: int
    after: re.Pattern[str] | None
    step: str | None = None


class Disks:
    """The commands of this process. A disk is identified by the path at which it is mounted."""

    def __init__(self, random: Random) -> None:
        self._random = random
        self._mounts: dict[str, Mount] = {}
        #: Protects the next two attributes, because each disk has its own thread.
        self._lock = threading.Lock()
        self._cut: _Cut | None = None
        self._without_power: set[str] = set()

    async def add(self, path: str) -> None:
        """Mount an empty disk."""
        self._mounts[path] = Mount(path, partial(self._before_step, path))
        await self._mounts[path].mount()

    async def remove(self, path: str) -> None:
        """Unmount a disk, and discard its content."""
        await self._mounts.pop(path).unmount()

    async def plan_cut(
        self, pids: dict[str, int], disk: str, pattern: str, skip: int, after: str
    ) -> None:
        """Plan a power cut before a step of `disk`.

        Args:
            pids: the disks that lose power, each with the process id of its node.
            pattern: only the steps whose descriptions contain this regular expression count.
            skip: the number of such steps that still succeed.
            after: if not empty, steps count only after one that contains this regular expression.
        """
        processes = {path: pidfd_open(pid) for path, pid in pids.items()}
        with self._lock:
            first = re.compile(after) if after else None
            self._cut = _Cut(processes, disk, re.compile(pattern), skip, first)

    async def finish_cut(self) -> str | None:
        """Execute the planned cut now, unless its step has occurred. Return `_Cut.step`."""
        with self._lock:
            cut = self._cut
            assert cut is not None
            if cut.step is None:
                self._execute(cut, "")
            self._cut = None
        return cut.step

    async def restore_power(self, path: str, loss: str) -> dict[str, int]:
        """Lose unsynced data as `LOSSES[loss]` says, and return the amounts.

        The node of this disk must have exited.
        """
        mount = self._mounts[path]
        await mount.unmount()
        lost = mount.disk.lose_unsynced(LOSSES[loss], self._random)
        with self._lock:
            self._without_power.remove(path)
        await mount.mount()
        return lost

    def _before_step(self, path: str, step: str) -> None:
        with self._lock:
            cut = self._cut
            if cut and cut.step is None and cut.watched_disk == path:
                self._count(cut, step)
            if path in self._without_power:
                raise os_error(errno.EIO)

    def _count(self, cut: _Cut, step: str) -> None:
        if cut.after is not None:
            if cut.after.search(step):
                cut.after = None
        elif cut.pattern.search(step):
            if cut.steps_left == 0:
                self._execute(cut, step)
            cut.steps_left -= 1

    def _execute(self, cut: _Cut, step: str) -> None:
        cut.step = step
        for path, process in cut.processes.items():
            with suppress(ProcessLookupError):
                pidfd_send_signal(process, signal.SIGKILL)
            os.close(process)
            self._without_power.add(path)


if __name__ == "__main__":
    disks = Disks(Random(sys.argv[1]))
    commands = (disks.add, disks.remove, disks.plan_cut, disks.finish_cut, disks.restore_power)
    asyncio.run(serve_commands({command.__name__: command for command in commands}))
