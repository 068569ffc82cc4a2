"""Opens the LMDB file of the records, and finds out how far its memory map and its file can grow.

LMDB maps its whole file, and the file cannot be larger than the map. The map can grow only while
the process has no open reader, so growth interrupts reads. Address space costs nothing, so the map
is normally larger than the disk, and never grows.

But the limit `ulimit -v` makes address space scarce. The program, its threads, the log, other
nodes, and a second file during a rebuild all need some. So a map begins with a small share of the
free address space, and doubles when it is full.

For example, 8 GiB are free. The map begins with 512 MiB, and grows to 1, 2 and 4 GiB. The next step
adds only 2 GiB, which is half of the remaining space.

Invariants:

- A new map takes a sixteenth of the free address space at most, unless the file is larger or that
  is below `_MIN_BYTES`.
- Each growth leaves at least half of the free address space.
"""

from __future__ import annotations

import mmap
import os
import shutil
import sys
from pathlib import Path
from tempfile import TemporaryFile
from typing import Final

import lmdb

from raftify.concurrency.files import FILE_MODE, LOCK_SUFFIX, private_opener, sync_file

#: The maximum number of open readers in all processes.
_MAX_READERS: Final = 4096
#: An upper bound for the size of LMDB's lock file, which has the table of these readers.
_LOCK_FILE_BYTES: Final = (_MAX_READERS + 64) * 64
#: The smallest map, and the smallest growth. All sizes are multiples of it.
_MIN_BYTES: Final = 16 << 20
#: On Windows, the sparse file has the length of its map, and copy programs write all of it.
_MAX_FIRST_BYTES: Final = min(64 << 30 if sys.platform == "win32" else 8 << 40, sys.maxsize // 2)
#: A new map takes the free address space divided by this number.
_FIRST_DIVISOR: Final = 16
#: The bytes that `can_grow` writes. A full disk can still accept a few blocks.
_PROBE_BYTES: Final = 4 << 20


def open_environment(path: Path, *, readonly: bool) -> lmdb.Environment:
    """Open the file. Its map is at least as large as its data. Raises OSError or lmdb.Error."""
    if not readonly:
        _allocate_lock_file(Path(f"{path}{LOCK_SUFFIX}"))
    disk_bytes = shutil.disk_usage(path.parent).total
    size = min(4 * disk_bytes, _MAX_FIRST_BYTES, _free_address_space() // _FIRST_DIVISOR)
    while True:
        try:
            return lmdb.Environment(
                str(path),
                map_size=max(_round_down(size), _MIN_BYTES),
                subdir=False,
                readonly=readonly,
                create=False,
                sync=False,
                metasync=False,
                mode=FILE_MODE,
                max_readers=_MAX_READERS,
            )
        # Even without a limit, many nodes can use up the address space of one process.
        except lmdb.MemoryError:
            if size <= _MIN_BYTES:
                raise
            size //= 4


def possible_growth(map_bytes: int) -> int:
    """Return the bytes to add to a full map, or 0 without address space. Raises OSError."""
    return _round_down(min(max(map_bytes, _MIN_BYTES), _free_address_space() // 2))


def can_grow(path: Path) -> bool:
    """Return True if the disk, the user's quota and `ulimit -f` allow a longer file at `path`.

    The free space of the disk does not show the last two. So this function writes to a sparse
    temporary file, at the position where `path` ends.
    """
    if sys.platform == "win32":  # the temporary file would not be sparse
        return False
    try:
        with TemporaryFile(dir=path.parent) as file:
            file.seek(path.stat().st_size)
            file.write(os.urandom(_PROBE_BYTES))  # a file system can compress other data
            file.flush()
            sync_file(file.fileno())
    except OSError:
        return False
    return True


def _round_down(size: int) -> int:
    return size - size % _MIN_BYTES


def _free_address_space() -> int:
    """Return the bytes that `ulimit -v` still allows. Only Linux enforces that limit."""
    if sys.platform == "linux":
        import resource  # noqa: PLC0415 - Windows does not have it

        limit = resource.getrlimit(resource.RLIMIT_AS)[0]
        if limit != resource.RLIM_INFINITY:
            try:
                # The first number is the size of all maps, in pages.
                used = int(Path("/proc/self/statm").read_text().split()[0]) * mmap.PAGESIZE
            except (FileNotFoundError, PermissionError):  # a sandbox can hide /proc
                used = limit // 2
            return max(limit - used, 0)
    return sys.maxsize


def _allocate_lock_file(path: Path) -> None:
    """Give the lock file its disk space now.

    LMDB writes to this file through a memory map. On a full disk, such a write ends the process
    with SIGBUS.
    """
    with open(path, "ab", opener=private_opener) as file:
        file.write(bytes(max(_LOCK_FILE_BYTES - file.tell(), 0)))
