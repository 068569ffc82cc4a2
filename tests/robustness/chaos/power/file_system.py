"""Lets real processes use a `Disk` of `model.py`, as a file system in user space (FUSE).

The library mfusepy calls the methods of `Operations` for the requests of the kernel. The kernel
itself handles file locks and `mmap`. It passes each `write` on at once, and the changes of a shared
mapping at the latest before a sync.

Each request that changes the disk is a *step*, with a description such as "sync /log/log.tail".
`before_step` can fail the power at a chosen step, which then has no effect.

The library identifies files by their paths. So `fstat` and `ftruncate` fail for an open file that
was removed, although reads, writes and syncs of this file still work.

Invariants:

- One thread executes all requests for a disk, so the model needs no lock.
- The model is changed from outside only while it is not mounted. The kernel discards its cached
  pages and names at the unmount, so no process can read data that a power failure has lost.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import stat
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import mfusepy

from tests.robustness.chaos.namespaces import run
from tests.robustness.chaos.power.model import PAGE_BYTES, Disk, File, Folder, pages_of

#: The size that a disk reports, in pages. It never becomes full.
_DISK_PAGES = 1 << 20
#: The duration of a sync, in seconds. Without it, the power would rarely fail while several members
#: wait for their syncs.
_SYNC_SECONDS = 0.002
_MOUNT_TIMEOUT = 30.0


@dataclass
class _Handle:
    """An open file or directory.

    Attributes:
        path: the path when it was opened, for the descriptions of steps.
        written_pages: with O_DSYNC, the pages that its next sync covers; otherwise None. The kernel
            sends a sync after each such write. LMDB writes its meta page in this way, and that must
            not make the other pages of the file durable.
    """

    node: File | Folder
    path: str
    written_pages: set[int] | None = None

    @property
    def file(self) -> File:
        assert isinstance(self.node, File)
        return self.node


class Operations:
    """The requests of FUSE, with the names and arguments of `mfusepy.Operations`.

    A request with the number of a handle ignores its path, which is None after a removal.
    """

    #: Times are in nanoseconds.
    use_ns = True

    def __init__(self, disk: Disk, before_step: Callable[[str], None]) -> None:
        self.mounted = threading.Event()
        self._disk = disk
        self._before_step = before_step
        self._handles: dict[int, _Handle] = {}
        self._numbers = itertools.count(1)

    def init(self, _path: str) -> None:
        self.mounted.set()

    def statfs(self, _path: str) -> dict[str, int]:
        sizes = dict.fromkeys(("f_bsize", "f_frsize"), PAGE_BYTES)
        counts = dict.fromkeys(("f_blocks", "f_bfree", "f_bavail"), _DISK_PAGES)
        return {**sizes, **counts, "f_namemax": 255}

    def _find(self, path: str, handle: int | None) -> _Handle:
        return self._handles[handle] if handle else _Handle(self._disk.find(path), path)

    def getattr(self, path: str, handle: int | None = None) -> dict[str, int]:
        node = self._find(path, handle).node
        size = node.size if isinstance(node, File) else 0
        return {
            "st_ino": node.inode,
            "st_mode": node.permissions
            | (stat.S_IFREG if isinstance(node, File) else stat.S_IFDIR),
            "st_nlink": 1,
            "st_size": size,
            "st_blocks": -(-size // 512),
            "st_mtime": node.modified_ns,
            "st_ctime": node.modified_ns,
        }

    def chmod(self, path: str, mode: int) -> None:
        self._disk.find(path).permissions = stat.S_IMODE(mode)

    def utimens(self, path: str, times: tuple[int, int]) -> None:
        self._disk.find(path).modified_ns = times[1]

    def open(self, path: str, flags: int) -> int:
        number = next(self._numbers)
        written_pages: set[int] | None = set() if flags & os.O_DSYNC else None
        self._handles[number] = _Handle(self._disk.find(path), path, written_pages)
        if flags & os.O_TRUNC:
            self.truncate(path, 0, number)
        return number

    def release(self, _path: str, handle: int) -> None:
        del self._handles[handle]

    def opendir(self, path: str) -> int:
        return self.open(path, os.O_RDONLY)

    releasedir = release

    def readdir(self, _path: str, handle: int) -> list[tuple[str, dict[str, int], int]]:
        """Return the names with their inode numbers. The C library skips names without one."""
        folder = self._handles[handle].node
        assert isinstance(folder, Folder)
        return [(name, {"st_ino": node.inode}, 0) for name, node in folder.entries.items()]

    def read(self, _path: str, size: int, offset: int, handle: int) -> bytes:
        return self._handles[handle].file.read(offset, size)

    def create(self, path: str, mode: int, flags: int) -> int:
        self._before_step(f"create {path}")
        self._disk.create_file(path, stat.S_IMODE(mode))
        return self.open(path, flags & ~os.O_TRUNC)

    def mkdir(self, path: str, mode: int) -> None:
        self._before_step(f"create {path}")
        self._disk.create_folder(path, stat.S_IMODE(mode))

    def unlink(self, path: str) -> None:
        self._before_step(f"remove {path}")
        self._disk.remove(path)

    rmdir = unlink

    def rename(self, old: str, new: str) -> None:
        self._before_step(f"rename {new}")
        self._disk.rename(old, new)

    def truncate(self, path: str, size: int, handle: int | None = None) -> None:
        opened = self._find(path, handle)
        self._before_step(f"truncate {opened.path}")
        opened.file.truncate(size)

    def write(self, _path: str, data: bytes, offset: int, handle: int) -> int:
        opened = self._handles[handle]
        self._before_step(f"write {opened.path}")
        opened.file.write(offset, data)
        if opened.written_pages is not None:
            opened.written_pages.update(pages_of(offset, len(data)))
        return len(data)

    def fsync(self, _path: str, data_only: int, handle: int) -> None:
        opened = self._handles[handle]
        time.sleep(_SYNC_SECONDS)
        self._before_step(f"sync {opened.path}")
        opened.file.sync(data_only=bool(data_only), pages=opened.written_pages)
        if opened.written_pages is not None:
            opened.written_pages.clear()

    def fsyncdir(self, _path: str, _data_only: int, handle: int) -> None:
        opened = self._handles[handle]
        time.sleep(_SYNC_SECONDS)
        self._before_step(f"sync {opened.path}")
        self._disk.sync_names(opened.node)


class Mount:
    """A `Disk` at the directory `path`. `before_step` raises OSError to refuse a step."""

    def __init__(self, path: str, before_step: Callable[[str], None]) -> None:
        self.disk = Disk()
        self._path = path
        self._before_step = before_step
        self._thread: threading.Thread | None = None

    async def mount(self) -> None:
        """Mount the disk, and serve it on a new thread. Raises TimeoutError if that fails."""
        operations = Operations(self.disk, self._before_step)
        options: dict[str, Any] = {
            "foreground": True,
            "nothreads": True,
            "use_ino": True,
            # Without this, libfuse renames an open file instead of removing it. A rename that
            # replaces an open file would then be two steps, although it is atomic.
            "hard_remove": True,
        }
        self._thread = threading.Thread(
            target=mfusepy.FUSE, args=(operations, self._path), kwargs=options, daemon=True
        )
        self._thread.start()
        if not await asyncio.to_thread(operations.mounted.wait, _MOUNT_TIMEOUT):
            raise TimeoutError(f"cannot mount a FUSE file system at {self._path}")

    async def unmount(self) -> None:
        """Unmount the disk. Raises CommandFailed if a process still uses it."""
        assert self._thread is not None
        await run("umount", self._path)
        await asyncio.to_thread(self._thread.join)
