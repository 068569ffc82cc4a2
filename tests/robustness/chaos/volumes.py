"""Separate disks for the machines, which can fill up and freeze.

The kind depends on the system: an ext4 file system on a loop device, which can fill up and freeze;
an in-memory file system of limited size, which can fill up; or a plain directory, where a limit on
the file size simulates a full disk.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import resource
import shutil
from pathlib import Path

from tests.robustness.chaos.namespaces import run

_SIZE_MIB = 64
_BLOCK = bytes(1 << 16)


class Directory:
    """A directory on the shared disk of the system."""

    kind = "shared directory, full disks simulated with RLIMIT_FSIZE"
    can_freeze = False

    def __init__(self, path: Path) -> None:
        self.path = path

    async def open(self) -> None:
        """Create the volume."""
        self.path.mkdir(parents=True)

    async def close(self) -> None:
        """Delete the volume with all its files."""
        shutil.rmtree(self.path)

    async def fill(self, pid: int) -> None:
        """Leave no free space for the process `pid`, which writes to this volume."""
        largest = max((p.stat().st_size for p in self.path.rglob("*") if p.is_file()), default=0)
        _, hard = resource.prlimit(pid, resource.RLIMIT_FSIZE)
        resource.prlimit(pid, resource.RLIMIT_FSIZE, (largest, hard))

    async def empty(self, pid: int | None) -> None:
        """Make space available again. `pid` is None if the process has exited."""
        if pid is not None:
            _, hard = resource.prlimit(pid, resource.RLIMIT_FSIZE)
            resource.prlimit(pid, resource.RLIMIT_FSIZE, (hard, hard))

    async def freeze(self, seconds: float) -> None:
        """Block all writes for `seconds`."""
        raise NotImplementedError(f"this volume cannot be frozen: {self.kind}")


class InMemory(Directory):
    """An in-memory file system of limited size."""

    kind = "tmpfs"

    async def open(self) -> None:
        await super().open()
        await run("mount", "-t", "tmpfs", "-o", f"size={_SIZE_MIB}m", "none", str(self.path))

    async def close(self) -> None:
        await run("umount", str(self.path))
        self.path.rmdir()

    async def fill(self, pid: int) -> None:
        await asyncio.to_thread(_fill, self._filler)

    async def empty(self, pid: int | None) -> None:
        self._filler.unlink(missing_ok=True)

    @property
    def _filler(self) -> Path:
        return self.path / "filler"


class Loop(InMemory):
    """An ext4 file system on a loop device. Its image file is on the disk of the system."""

    kind = "ext4 on loop devices"
    can_freeze = True

    async def open(self) -> None:
        self.path.mkdir(parents=True)
        image = self.path.with_suffix(".img")
        with image.open("wb") as file:
            file.truncate(_SIZE_MIB << 20)
        await run("mkfs.ext4", "-q", "-m", "0", "-F", str(image))
        await run("mount", "-o", "loop,noatime", str(image), str(self.path))

    async def close(self) -> None:
        await super().close()
        self.path.with_suffix(".img").unlink()

    async def freeze(self, seconds: float) -> None:
        # A separate session unfreezes the file system even if this program is killed.
        path = str(self.path)
        script = 'fsfreeze --freeze "$1" && sleep "$2"; fsfreeze --unfreeze "$1"'
        process = await asyncio.create_subprocess_exec(
            "sh", "-c", script, "sh", path, str(seconds), start_new_session=True
        )
        await asyncio.shield(process.wait())


def _fill(filler: Path) -> None:
    """Write to the file until the disk is completely full."""
    with filler.open("wb", buffering=0) as file:
        block = _BLOCK
        while block:
            try:
                file.write(block)
                os.fsync(file.fileno())
            except OSError as error:
                if error.errno != errno.ENOSPC:
                    raise
                block = block[: len(block) // 2]


async def best_volume(directory: Path) -> type[Directory]:
    """Return the most realistic kind of volume that the system supports below `directory`."""
    for kind in (Loop, InMemory):
        trial = kind(directory / "trial")
        try:
            await trial.open()
        except (OSError, RuntimeError):
            with contextlib.suppress(OSError):
                shutil.rmtree(trial.path)
            trial.path.with_suffix(".img").unlink(missing_ok=True)
        else:
            await trial.close()
            return kind
    return Directory
