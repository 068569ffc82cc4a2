"""Opens the files of a data directory without following links, syncs and deletes them.

Links: the owner of a data directory could replace a file by a symbolic link, for example to
/etc/passwd. A command that runs as root would then overwrite that file. `private_opener` refuses a
file that is a link, except on Windows, and creates files that only their owner can use. But it
follows a link among the directories of the path, and LMDB and RocksDB open their files themselves.
So `reject_links` searches given names in the data directory, and all below them, and raises
StorageError for a link. The data directory itself may be a link.

Syncs: `sync_file` chooses the system call that makes data durable on this platform.

Deletion: freeing a file of 1 GB at once can occupy a disk for a second, and the writes of the log
wait meanwhile. So `remove_file` opens a file of more than 16 MiB before it removes the name. A
daemon thread then shortens the open file by 16 MiB at a time. After each step, it sleeps three
times as long as the step took.

Invariants:

- When `remove_file` returns, the name is gone. The space may become free later.
- A file is shortened only if it has no other name and is not open elsewhere, for example in a
  running snapshot transfer. Only Linux can check this. In all other cases the thread only closes
  the file. On Windows, `remove_file` simply deletes each file.
"""

from __future__ import annotations

import errno
import os
import re
import signal
import sys
import time
from contextlib import suppress
from pathlib import Path
from threading import Thread
from typing import Final

from raftify.concurrency.event_loop import monotonic
from raftify.errors import StorageError

if sys.platform != "win32":
    import fcntl

#: Only the owner may read and write the files.
FILE_MODE: Final = 0o600
#: Windows has no O_NOFOLLOW. Without O_BINARY, Windows removes a last byte 0x1A from the file.
_FLAGS: Final[int] = getattr(os, "O_NOFOLLOW", 0) | getattr(os, "O_BINARY", 0)
#: The bytes that one step frees. A file up to this size is freed at once.
_STEP_BYTES: Final = 16 << 20
#: The pause after a step, relative to its duration.
_PAUSE_FACTOR: Final = 3


def private_opener(path: str | Path, flags: int) -> int:
    """Open a file unless it is a symbolic link, or create it with FILE_MODE. `open` can use it."""
    return os.open(path, flags | _FLAGS, FILE_MODE)


def sync_file(descriptor: int, *, data_only: bool = False) -> None:
    """Write an open file or directory to the disk. Raises OSError.

    Args:
        data_only: the modification time need not be written, which is faster on Linux.
    """
    if sys.platform == "darwin":  # `fsync` leaves the data in the cache of the drive
        try:
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
        except OSError as error:
            if error.errno not in (errno.ENOTSUP, errno.ENOTTY, errno.EINVAL):
                raise
            os.fsync(descriptor)  # a network file system offers nothing else
    elif data_only and hasattr(os, "fdatasync"):
        os.fdatasync(descriptor)
    else:
        os.fsync(descriptor)


def reject_links(directory: Path, names: re.Pattern[str]) -> None:
    """Raise StorageError if one of the `names` in `directory` is or contains a symbolic link.

    A link would let the owner of the directory choose the files that another user overwrites.
    `private_opener` is not sufficient: it follows links to directories, and LMDB and RocksDB open
    their files themselves. Other names are ignored, because the directory can have other purposes.
    """
    for parent, folders, files in os.walk(directory):
        if parent == str(directory):
            folders[:], files[:] = filter(names.fullmatch, folders), filter(names.fullmatch, files)
        for path in (Path(parent, name) for name in (*folders, *files)):
            if os.path.islink(path):  # noqa: PTH114 - pathlib raises without permission
                raise StorageError(
                    f"{path} is a symbolic link, which could lead to any file: replace it by the "
                    "file or directory itself. To use another disk, mount it, or make the whole "
                    "data directory a link"
                )


def remove_file(path: Path) -> None:
    """Remove the name if it exists. A thread frees the space of a large file in steps.

    Raises:
        OSError: the name cannot be removed.
    """
    descriptor = None
    with suppress(OSError):
        if os.name == "posix" and path.stat().st_size > _STEP_BYTES:
            descriptor = private_opener(path, os.O_RDWR)
    try:
        path.unlink(missing_ok=True)
    finally:
        if descriptor is not None:
            try:
                Thread(target=_free, args=(descriptor,), name="raftify-free", daemon=True).start()
            except RuntimeError:  # at the limit of threads, or in an exit handler of Python 3.12
                os.close(descriptor)


def _free(descriptor: int) -> None:
    """Shorten an open file in steps if that is safe, and close it. Runs on a separate thread."""
    try:
        with suppress(OSError):
            size = os.fstat(descriptor).st_size if _is_only_user(descriptor) else 0
            while (size := size - _STEP_BYTES) > 0:
                start = monotonic()
                os.ftruncate(descriptor, size)
                time.sleep(_PAUSE_FACTOR * (monotonic() - start))
    finally:
        os.close(descriptor)  # the kernel frees the rest when the last user has closed the file


def _is_only_user(descriptor: int) -> bool:
    """Return True if the file has no name, and no reader in any process. Raises OSError."""
    if sys.platform != "linux" or os.fstat(descriptor).st_nlink:
        return False
    # Linux refuses a write lease while the file is open or mapped elsewhere. If a process opens the
    # file through /proc during the lease, Linux sends a signal. The default, SIGIO, would end this
    # process. SIGURG is ignored.
    fcntl.fcntl(descriptor, fcntl.F_SETSIG, signal.SIGURG)
    fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_WRLCK)
    fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_UNLCK)
    return True
