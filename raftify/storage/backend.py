"""What a storage needs from its machine: a database, files and shared memory.

`Environment` is a key-value database with atomic transactions, `Directory` a flat directory of
files, and `TailFile` the file with the last entries of the log. `LmdbEnvironment`,
`KeyValueEnvironment`, `LocalDirectory` and `LocalTailFile` implement them. The simulator implements
them with a simulated disk, so that it tests the code of `LmdbStorage` without changes.

The module also has `StorageSpace`, which reports the used and the free space to the storage quota,
and the functions that all backends need for the real disk. They sync directories, measure the free
space, convert an OSError to a StorageError, and remove the permissions of other users from
raftify's files (`restrict`). A full disk becomes StorageFull.

`LiveNote` is the shared memory in which a node leaves numbers for its next process.

The interfaces of the database and of the files are internal to `RecordStorage`. The node uses
`StableStorage` in `interface.py`.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import os
import re
import shutil
import stat
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Protocol, Self, TypeAlias, runtime_checkable

from raftify.concurrency.files import (
    limit_advice,
    private_opener,
    remove_file,
    start_writeback,
    sync_file,
)
from raftify.errors import StorageError, StorageFull

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer

import mmap
from collections.abc import MutableSequence
from hashlib import sha256
from typing import NamedTuple, cast

#: A handle of one database in an environment. Only the environment knows its type.
Database: TypeAlias = Any

#: Error numbers for "no space". EFBIG and EDQUOT are the limits of the process and of the user.
FULL_ERRORS: Final = frozenset(
    code for code in (errno.ENOSPC, errno.EFBIG, getattr(errno, "EDQUOT", None)) if code
)

#: If a write fails and less disk space than this is free, the disk counts as full.
MIN_FREE_BYTES: Final = 1 << 20

#: Ends the messages about corrupted data. They do not recommend to restore a backup of the log: a
#: node with an old log has lost votes and acknowledged entries, which Raft does not tolerate.
RECOVERY_HINT: Final = (
    "Move the directory away and start the node with an empty one: with Raft.open, it receives the "
    "data from the other nodes"
)

_WRITE_BUFFER_BYTES: Final = 1 << 20

#: A number of bytes that is never reached. It stands for a missing or unknown limit.
UNLIMITED: Final = 1 << 62
#: Only the owner can use a new directory, because the log has the data and the secret store id.
DIRECTORY_MODE: Final = 0o700
_GROUP_AND_OTHERS: Final = 0o077
#: The names that raftify creates in a log directory; `records/directory.py` explains them. Only
#: these names are checked for symbolic links and permissions, because the directory can also have
#: files of other programs.
LOG_NAMES: Final = re.compile(
    r"(LOCK|ORIGIN|log\.(mdb|tail|store))(\.new)?(-lock)?|snapshots|old-\d+"
    r"|restore\.(new|moving)"
)
#: The same for an archive: its files, and the subdirectories that are named by a hash of a store
#: id.
ARCHIVE_NAMES: Final = re.compile(r"\d{20}-\d{20}\.entries(\.tmp)?|[0-9a-f]{32}")

#: The number of unsigned 64-bit integers in a note.
NOTE_LENGTH: Final = 512
_FOLDER: Final = Path("/dev/shm")  # noqa: S108 - `open_live_note` checks the owner
_BOOT_ID: Final = Path("/proc/sys/kernel/random/boot_id")
_NOTE_BYTES: Final = 8 * NOTE_LENGTH


@dataclass(frozen=True, slots=True)
class StorageSpace:
    """The used and the free space of a storage."""

    #: Size of the file system with the log and the snapshots, and its free space.
    disk_bytes: int
    disk_free_bytes: int
    #: Space that the entries occupy.
    log_bytes: int
    #: The database's limit for `log_bytes`, such as the map size of LMDB. The disk can fill
    #: earlier.
    max_log_bytes: int = UNLIMITED
    #: Unused space within the files of the log. It is available for entries, but not for snapshots.
    reusable_bytes: int = 0

    def reserve(self, configured_bytes: int) -> int:
        """Return `Config.storage_reserve_bytes`, reduced if this storage is small."""
        return min(configured_bytes, self.disk_bytes // 8, self.max_log_bytes // 4)


class Cursor(Protocol):
    """A position in one database, in the order of the keys. Works like `lmdb.Cursor`.

    Methods that move the cursor return False if there is no record at the new position. The key is
    then empty. `delete` moves the cursor to the next record.
    """

    def first(self) -> bool: ...
    def last(self) -> bool: ...
    def next(self) -> bool: ...
    def prev(self) -> bool: ...
    def set_range(self, key: bytes, /) -> bool: ...
    def key(self) -> bytes: ...
    def item(self) -> tuple[bytes, bytes]: ...
    def delete(self) -> bool: ...
    def __iter__(self) -> Iterator[tuple[bytes, bytes]]: ...
    def __enter__(self) -> Self: ...
    def __exit__(self, *args: object) -> None: ...


class Transaction(Protocol):
    """An open transaction. Works like `lmdb.Transaction`."""

    def id(self) -> int:
        """Return the transaction number.

        Each write transaction has the next number. A read transaction has the number of the last
        committed write transaction that it sees.
        """
        ...

    def get(self, key: bytes, *, db: Database) -> bytes | None: ...
    def put(self, key: bytes, value: bytes, *, append: bool = False, db: Database) -> bool: ...
    def delete(self, key: bytes, *, db: Database) -> bool: ...
    def drop(self, db: Database, delete: bool = True) -> None: ...  # noqa: FBT001, FBT002 - LMDB's
    def cursor(self, db: Database) -> Cursor: ...

    def stat(self, db: Database) -> Any:
        """Return a mapping with the number of records in `db` under the key "entries"."""
        ...


class Environment(Protocol):
    """An open key-value store with the databases `log` and `meta`.

    Keys are sorted bytewise. All methods raise only StorageError and its subclasses.
    """

    #: Used in error messages.
    path: Path
    log_db: Database
    meta_db: Database

    @property
    def space(self) -> Callable[[], StorageSpace] | None:
        """Measures the space for the quota, on any thread. None if the database cannot."""

    def reading(self) -> AbstractContextManager[Transaction]:
        """Begin a read transaction. It sees one committed state. Can be called from any thread."""
        ...

    def writing(self) -> AbstractContextManager[Transaction]:
        """Begin a write transaction. Called from one thread at a time.

        The transaction is committed and synced when the block ends. If the block raises, nothing is
        stored.
        """
        ...

    def reserved_space(self) -> AbstractContextManager[None]:
        """Make some extra space available, so that entries can be deleted when the store is full.

        Databases that need no space for this do nothing.
        """
        ...

    def last_txn_id(self) -> int:
        """Return the number of the last committed write transaction."""
        ...

    def is_more_than_half_full(self) -> bool:
        """Return True if the database has reached more than half of its size limit.

        A compaction then deletes all compacted entries at once, instead of leaving most of them to
        later writes.
        """
        ...

    def reader_check(self) -> None:
        """Free the pages that are still reserved for reading processes that were killed."""
        ...

    def close(self) -> None: ...


class Lock(Protocol):
    """The lock of an open log directory. It prevents a second store from opening the directory."""

    def release(self) -> None: ...


class NewFile(Protocol):
    """A file that is being written. Methods raise OSError."""

    def write(self, data: bytes, /) -> object: ...

    def sync(self) -> None:
        """Sync the file's data to the disk. `Directory.sync` syncs its name."""
        ...

    def close(self) -> None: ...


class OpenFile(Protocol):
    """An unbuffered file that is being read. Methods raise OSError."""

    def readinto(self, buffer: WriteableBuffer, /) -> int | None: ...
    def readall(self) -> bytes: ...
    def seek(self, offset: int, whence: int = 0, /) -> int: ...
    def tell(self) -> int: ...
    def fileno(self) -> int: ...
    def close(self) -> None: ...


class TailFile(Protocol):
    """The file with the last entries of the log; see `records/tail.py`. Methods raise OSError."""

    #: Used in error messages.
    path: Path
    #: The size of a new file.
    size_bytes: int

    def read(self) -> bytes:
        """Return the content of the file, or empty bytes if it does not exist."""
        ...

    def create(self, data: bytes) -> None:
        """Replace the file by one with `data`, and sync it and its name."""
        ...

    def write(self, offsets: tuple[int, int], data: bytes) -> None:
        """Write `data` at both offsets, then sync the file once. Only allowed after `create`."""
        ...

    def sync(self) -> None:
        """Sync the file that an earlier process has left."""
        ...

    def check(self) -> None:
        """Raise StorageError if the file of `create` was deleted or replaced by another program.

        Can be called from any thread.
        """
        ...

    def remove(self) -> None: ...
    def close(self) -> None: ...


@runtime_checkable
class Directory(Protocol):
    """A directory that contains only files. Methods raise OSError, except `make` and `sync`."""

    #: Used in error messages.
    path: Path

    def make(self) -> None:
        """Create and sync the directory if it does not exist. Raises StorageError or OSError."""
        ...

    def names(self) -> list[str]: ...
    def size(self, name: str) -> int: ...
    def create(self, name: str) -> NewFile: ...
    def open(self, name: str) -> OpenFile: ...

    def rename(self, name: str, new_name: str) -> None:
        """Rename a file. An existing file called `new_name` is replaced."""
        ...

    def remove(self, name: str) -> None:
        """Delete a file. Does nothing if it does not exist."""
        ...

    def sync(self) -> None:
        """Sync created, renamed and deleted names to the disk. Raises StorageError."""
        ...


class LocalDirectory:
    """A `Directory` on the real disk."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def make(self) -> None:
        make_directories(self.path)

    def names(self) -> list[str]:
        return [path.name for path in self.path.iterdir()]

    def size(self, name: str) -> int:
        return (self.path / name).stat().st_size

    def create(self, name: str) -> DiskFile:
        return DiskFile(self.path / name)

    def open(self, name: str) -> OpenFile:
        return open(self.path / name, "rb", buffering=0, opener=private_opener)

    def rename(self, name: str, new_name: str) -> None:
        (self.path / name).replace(self.path / new_name)

    def remove(self, name: str) -> None:
        remove_file(self.path / name)

    def sync(self) -> None:
        sync_directory(self.path)


class DiskFile:
    """A `NewFile` on the real disk."""

    def __init__(self, path: Path) -> None:
        self._file = open(path, "xb", _WRITE_BUFFER_BYTES, opener=private_opener)  # noqa: SIM115 - see `close`
        #: The written bytes. `tell` would make a system call, and release the GIL, for each write.
        self._size = 0
        #: The bytes before this position are on the disk, or on their way to it.
        self._position = 0

    def write(self, data: bytes, /) -> None:
        self._size += self._file.write(data)
        if self._size - self._position >= _WRITE_BUFFER_BYTES:
            self._file.flush()
            start_writeback(self._file.fileno(), self._position, self._size)
            self._position = self._size

    def sync(self) -> None:
        self._file.flush()
        sync_file(self._file.fileno())
        self._position = self._size

    def close(self) -> None:
        self._file.close()


class LiveNote(NamedTuple):
    """A few numbers that survive the end of a process, but not a restart of its machine.

    They are in a page of shared memory. So a write needs no system call, and no disk can delay it.
    An unsynced file on a disk would not do: after a fault of the disk, it could return with older
    numbers. This page has the last numbers, or it is missing.

    A container can have the folder of shared memory on a disk, where a file survives a restart. So
    the name of the file depends on the id of the boot.
    """

    #: A new note has zeros. Each assignment is atomic.
    numbers: MutableSequence[int]
    #: Deletes the note for later processes.
    delete: Callable[[], object]


def open_live_note(key: str) -> LiveNote | None:
    """Open or create the note for `key`. Return None if this machine has no memory or no boot id.

    Args:
        key: contains a secret, so that other users of the machine cannot predict the file's name.
    """
    if sys.platform != "linux":
        return None

    def delete() -> None:
        with contextlib.suppress(OSError):
            path.unlink()

    with contextlib.suppress(OSError):
        name = sha256(_BOOT_ID.read_bytes() + os.fsencode(key)).hexdigest()[:32]
        path = _FOLDER / f"raftify-{name}"
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
        try:
            if os.fstat(descriptor).st_uid == os.geteuid():
                # Otherwise a write could end the process with SIGBUS when the folder is full.
                os.posix_fallocate(descriptor, 0, _NOTE_BYTES)
                numbers = memoryview(mmap.mmap(descriptor, _NOTE_BYTES)).cast("Q")
                return LiveNote(cast("MutableSequence[int]", numbers), delete)
        finally:
            os.close(descriptor)
    return None


def disk_space(path: Path) -> tuple[int, int]:
    """Return the size and the free bytes of the file system with `path`; UNLIMITED if unknown."""
    with contextlib.suppress(OSError):
        usage = shutil.disk_usage(path)
        if usage.total:
            return usage.total, usage.free
    return UNLIMITED, UNLIMITED


def make_directories(path: Path) -> None:
    """Create the directory `path` and its missing parents, and sync their names.

    Raises StorageError or OSError.
    """
    path = path.absolute()
    missing = [directory for directory in (path, *path.parents) if not directory.exists()]
    for directory in (*reversed(missing[1:]), path):
        directory.mkdir(DIRECTORY_MODE, exist_ok=True)
    for directory in missing:
        sync_directory(directory.parent)
    if not missing:
        # An operator may have just created it, or a process that was killed before the sync. The
        # parent can be unreadable or on a read-only file system, which must not prevent the start.
        with contextlib.suppress(StorageError):
            sync_directory(path.parent)


def sync_directory(path: Path) -> None:
    """Sync the file names in the directory `path` to the disk. Raises StorageError.

    Does nothing on Windows, which has no such call.
    """
    if sys.platform == "win32":
        return
    with os_errors(path, "sync the directory"):
        descriptor = os.open(path, os.O_RDONLY)
        try:
            sync_file(descriptor)
        finally:
            os.close(descriptor)


def from_os_error(error: OSError, path: Path, action: str) -> StorageError:
    """Convert `error` to a StorageError with the message "cannot ACTION PATH: ..."."""
    text = f"cannot {action} {path}: {error.strerror or error}"
    advice = limit_advice(error)
    if error.errno in FULL_ERRORS:
        return StorageFull(f"{text}{advice or '. Free some disk space'}. No data was lost")
    return StorageError(text + advice)


@contextlib.contextmanager
def os_errors(path: Path, action: str) -> Iterator[None]:
    """Convert an OSError of the block with `from_os_error`."""
    try:
        yield
    except OSError as error:
        raise from_os_error(error, path, action) from error


def restrict(directory: Path, names: re.Pattern[str], logger: logging.Logger) -> None:
    """Make the files of raftify in `directory` inaccessible to other users.

    Stores and copy programs create files that other users can read. This function removes those
    permissions from each entry that matches `names`, including its contents. If that fails, it logs
    a warning.

    The directory itself is also restricted, unless it may have another purpose: it has other
    entries, is a mount point or the working directory, or has the sticky bit like `/tmp`.
    """
    if os.name != "posix":
        return
    try:
        directory = directory.resolve()
        found = list(directory.iterdir())
        own = [path for path in found if names.fullmatch(path.name)]
        is_shared = (
            own != found
            or directory.is_mount()
            or directory.samefile(".")
            or directory.stat().st_mode & stat.S_ISVTX
        )
        errors = [
            error for path in (own if is_shared else [directory]) for error in _restrict(path)
        ]
    except FileNotFoundError:
        return
    except OSError as error:
        errors = [error]
    if errors:
        logger.warning(
            "other users may be able to read the data in %s: %s. Make the user of this node its "
            "owner", directory, errors[0],
        )  # fmt: skip


def _restrict(path: Path) -> Iterator[OSError]:
    """Restrict `path` and its contents, except symbolic links. Yield the errors."""
    try:
        status = path.lstat()
        if stat.S_ISDIR(status.st_mode):
            for child in path.iterdir():
                yield from _restrict(child)
        # A file of root in the `log.store` of another user keeps its permissions. A store can
        # create such files while root runs `raftify-cli recover`, and the user of the node must be
        # able to read them afterwards.
        elif status.st_uid == 0 != path.parent.stat().st_uid and path.parent.suffix == ".store":
            return
        if status.st_mode & _GROUP_AND_OTHERS and not stat.S_ISLNK(status.st_mode):
            path.chmod(stat.S_IMODE(status.st_mode) & ~_GROUP_AND_OTHERS)
    except FileNotFoundError:
        pass  # a store can delete files in the background
    except OSError as error:
        yield error
