"""Opens the files of a data directory without following links, syncs, locks and deletes them.

Links: the owner of a data directory could replace a file by a symbolic link, for example to
/etc/passwd. A command that runs as root would then overwrite that file. `private_opener` refuses a
file that is a link, except on Windows, and creates files that only their owner can use. But it
follows a link among the directories of the path, and the databases open their files themselves.
So `reject_links` searches given names in the data directory, and all below them, and raises
StorageError for a link. The data directory itself may be a link.

Syncs: `sync_file` chooses the system call that makes data durable on this platform. A thread that
fills a large file would alternate between computing and waiting for its syncs. After
`start_writeback`, the disk works while the thread computes.

Locks: LMDB finds out by POSIX locks which processes use a file. A process loses these locks when it
closes any descriptor of the lock file, for example when the program copies its data directory. The
next process that opens the file then seems to be the only user, and resets the table of readers and
the number of the last transaction. A running read sees overwritten pages, and a commit can be lost.
`LmdbLocks` therefore takes the same locks again, in a form that belongs to one descriptor.

Identity: a process can still read and write a file that another program has deleted or replaced,
but the data is lost when the process ends. `OpenFiles` notices that.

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
import stat
import struct
import sys
import time
from contextlib import suppress
from pathlib import Path
from threading import Thread
from typing import Final
from weakref import WeakSet, finalize

from raftify.concurrency.tasks import monotonic
from raftify.errors import StorageError

if sys.platform != "win32":
    import fcntl
    import resource

#: Only the owner may read and write the files.
FILE_MODE: Final = 0o600
#: Windows has no O_NOFOLLOW. Without O_BINARY, Windows removes a last byte 0x1A from the file.
_FLAGS: Final[int] = getattr(os, "O_NOFOLLOW", 0) | getattr(os, "O_BINARY", 0)
#: The bytes that one step frees. A file up to this size is freed at once.
_STEP_BYTES: Final = 16 << 20
#: The delay after a step, relative to its duration.
_DELAY_FACTOR: Final = 3
#: LMDB adds this suffix to the name of a file for its lock file, which has the table of readers.
LOCK_SUFFIX: Final = "-lock"
#: F_OFD_SETLKW, the command of `fcntl` for a lock that belongs to one open file. Python does not
#: define it on all versions of macOS.
_SET_OPEN_FILE_LOCK: Final = {"linux": 38, "darwin": 91}.get(sys.platform)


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


def start_writeback(descriptor: int, start: int, stop: int) -> None:
    """Let the disk write the new bytes from `start` to `stop`, without waiting. Only on Linux.

    This makes no data durable, and reports no error. The next sync does both, and is short.
    """
    if sys.platform == "linux":
        # Python has no `sync_file_range`. This advice also starts the writing of changed pages. It
        # removes the pages that are already written from the cache, so the range should have none.
        with suppress(OSError):
            os.posix_fadvise(descriptor, start, stop - start, os.POSIX_FADV_DONTNEED)


def limit_advice(error: Exception) -> str:
    """Return a sentence to append to a message if a limit of the process may have caused `error`.

    Args:
        error: an OSError, or an error of LMDB.
    """
    code = getattr(error, "errno", None) or getattr(error, "code", None)
    if code in (errno.EMFILE, errno.ENFILE):
        return ". Increase the limit `ulimit -n`, or let the program close files and connections"
    if code == errno.ENOMEM:
        return ". Increase the limit `ulimit -v` if there is one, or add memory"
    # LMDB reports EIO if only a part of a write fits below the limit.
    if code in (errno.EFBIG, errno.EIO) and sys.platform != "win32":
        limit = resource.getrlimit(resource.RLIMIT_FSIZE)[0]
        if limit != resource.RLIM_INFINITY:
            return f". The limit `ulimit -f` allows only {limit:,} bytes in a file: increase it"
    return ""


def reject_links(directory: Path, names: re.Pattern[str]) -> None:
    """Raise StorageError if one of the `names` in `directory` is or contains a symbolic link.

    A link would let the owner of the directory choose the files that another user overwrites.
    `private_opener` is not sufficient: it follows links to directories, and the databases open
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


class OpenFiles:
    """Notices when another program deletes, replaces or truncates files that this process uses.

    Args:
        paths: directories, and files that never become shorter.

    Raises:
        OSError: a path does not exist.
    """

    def __init__(self, *paths: Path) -> None:
        #: The status of each file when it was last found unchanged.
        self._known = {path: path.stat() for path in paths}

    def find_change(self) -> str:
        """Describe the first change, or return "". Any thread can call it. It may block."""
        for path, known in self._known.items():
            try:
                status = path.stat()
            except (FileNotFoundError, NotADirectoryError):
                return f"{path} does not exist"
            except OSError:
                continue  # the disk has failed, which the next write reports
            if not os.path.samestat(status, known):
                return f"{path} is not the file that this node opened"
            # On Windows, LMDB shortens its file together with its memory map.
            is_shorter = status.st_size < known.st_size and os.name == "posix"
            if is_shorter and stat.S_ISREG(status.st_mode):
                return f"{path} was truncated"
            self._known[path] = status
        return ""


class LmdbLocks:
    """Holds the locks of an open LMDB file, whichever other descriptors this process closes.

    LMDB locks two bytes of its lock file. Byte 0 shows that the file has a user. The byte at the id
    of a process shows that the readers of this process are alive. This object adds an *open file
    description lock* on each of them, which other processes see like LMDB's own lock. It does
    nothing on Windows, where a lock always belongs to one handle.

    Create it after the first read transaction, because LMDB locks the second byte only then.

    Raises:
        OSError: the lock file of `path` cannot be opened or locked.
    """

    def __init__(self, path: Path) -> None:
        self._release: finalize[[int], LmdbLocks] | None = None
        if sys.platform == "win32" or _SET_OPEN_FILE_LOCK is None:
            return
        self._descriptor = private_opener(f"{path}{LOCK_SUFFIX}", os.O_RDWR)
        self._release = finalize(self, _unlock_and_close, self._descriptor)
        self._release.atexit = False  # an exit handler can still use the file
        _lmdb_locks.add(self)
        # LMDB's lock on the second byte is exclusive, and would block the new one. A shared lock
        # has the same effect on other processes.
        fcntl.lockf(self._descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB, 1, os.getpid())
        for offset in (0, os.getpid()):
            _set_lock(self._descriptor, fcntl.F_RDLCK, offset, 1)

    def release(self) -> None:
        """Release the locks, directly before the LMDB file is closed. Further calls do nothing."""
        if self._release is not None:
            self._release()

    def _forget(self) -> None:
        """Close the descriptor in a forked process. The parent keeps its locks."""
        if self._release is not None and self._release.detach():
            os.close(self._descriptor)


_lmdb_locks: Final[WeakSet[LmdbLocks]] = WeakSet()


def _forget_lmdb_locks() -> None:
    """Keep a forked process from holding the locks after the end of its parent."""
    for locks in [*_lmdb_locks]:
        locks._forget()


if sys.platform != "win32":
    os.register_at_fork(after_in_child=_forget_lmdb_locks)


def _set_lock(descriptor: int, kind: int, offset: int, length: int) -> None:
    """Set or remove an open file description lock. A `length` of 0 means all further bytes."""
    assert sys.platform != "win32"
    assert _SET_OPEN_FILE_LOCK is not None
    # The fields of `struct flock` have another order on each system.
    if sys.platform == "darwin":
        request = struct.pack("qqihh", offset, length, 0, kind, os.SEEK_SET)
    else:
        request = struct.pack("hhqqi0q", kind, os.SEEK_SET, offset, length, 0)
    try:
        fcntl.fcntl(descriptor, _SET_OPEN_FILE_LOCK, request)
    except OSError as error:
        # Some sandboxes lack these locks. LMDB's own locks must suffice there.
        if error.errno not in (errno.EINVAL, errno.ENOTSUP):
            raise


def _unlock_and_close(descriptor: int) -> None:
    assert sys.platform != "win32"
    # Closing is not sufficient: a process that is just being started has a copy of the descriptor.
    with suppress(OSError):
        _set_lock(descriptor, fcntl.F_UNLCK, 0, 0)
    os.close(descriptor)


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
                time.sleep(_DELAY_FACTOR * (monotonic() - start))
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
