"""A log directory: its layout, its lock, and how its log is opened, set aside and restored.

A node that starts with an empty or old log has forgotten its votes. Mistakes with directories
easily cause that: two nodes get the same path, a file is deleted, or a restore is interrupted. This
module detects such mistakes where they leave a trace. `LogDirectory.open` locks the directory,
opens the database, and checks the log and its tail file. A copied directory is no error here:
`open` sets `was_copied`, and the start of the node decides. `restored_directory` moves a restored
log into an empty directory. `FileIdentity` lets a running node notice that its files were deleted
or replaced. `LocalTailFile` does the I/O of the tail file.

A log directory contains:

    LOCK            lock file; contains the process id of the node that has the directory open
    log.mdb         the log of LmdbStorage; LMDB adds log.mdb-lock
    log.tail        the last entries of LmdbStorage, see `tail.py`; a clean stop removes it
    log.store/      the files of a `KeyValueStore`, instead of log.mdb
    snapshots/      snapshot files, and the files of `RestartFiles`
    ORIGIN          reveals copies of the directory, see `Origin`
    old-1/          a log that `set_aside_log` has moved, with its snapshots
    restore.new/    the log that `raftify-cli restore` is writing
    restore.moving/ that log when it is complete, while its files are moved to their place

To *set aside* a log means to move it to a subdirectory, so that the node starts with a new one. The
directory can be a mount point, so it is never renamed as a whole. Its files are moved one by one,
in an order that is safe after a crash. For example, node 2 finds that its log is a copy.
`set_aside_log` moves `log.mdb` to `old-1/`, and then the tail file and the snapshots. After a crash
in between, the next start moves the remaining files before it creates a new log. `take_back_log` is
the reverse, for `raftify-cli recover`.

Invariants:

- A log is opened for writing, moved or restored only while `LOCK` is locked.
- No new log is created beside snapshots, a tail file or a log of the other backend, because these
  show that the directory had votes (`check_empty`).
- No node opens a directory that has `restore.new` or `restore.moving`.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import os
import secrets
import shutil
import struct
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from io import FileIO
from pathlib import Path
from typing import Final, Protocol

from raftify.concurrency.files import (
    LOCK_SUFFIX,
    OpenFiles,
    private_opener,
    reject_links,
    sync_file,
)
from raftify.errors import (
    ConfigError,
    NotALogDirectory,
    StorageCorrupted,
    StorageError,
    StorageFull,
    StorageLocked,
)
from raftify.storage.backend import (
    DIRECTORY_MODE,
    LOG_NAMES,
    RECOVERY_HINT,
    Environment,
    LocalDirectory,
    Lock,
    TailFile,
    make_directories,
    os_errors,
    sync_directory,
)
from raftify.storage.log_state import decode_descriptor
from raftify.storage.records import format as schema
from raftify.storage.records import metadata as records
from raftify.storage.records.format import Origins
from raftify.storage.records.tail import TailContents
from raftify.storage.snapshot_files import FINISHED_SUFFIX, STOP_SUFFIX, SnapshotFiles
from raftify.wire.old_formats import check_not_rocksdb

if sys.platform == "win32":
    import msvcrt
else:
    import fcntl

ORIGIN_FILE: Final = "ORIGIN"
_NOTE: Final = "raftify uses this file to detect copies of the directory. Do not delete it.\n"

#: Two readings of the same birth time differ by less than this number of nanoseconds.
_BIRTH_TIME_PRECISION: Final = 1_000_000

# Constants and offsets of statx(2), which Python does not offer before version 3.15.
_AT_FDCWD: Final = -100
_STATX_BTIME: Final = 0x800
_STATX_BYTES: Final = 256
_STATX_MASK: Final = struct.Struct("=I")
_STATX_BTIME_OFFSET: Final = 80
_STATX_TIME: Final = struct.Struct("=qI")

LOCK_FILE: Final = "LOCK"
SNAPSHOT_DIRECTORY: Final = "snapshots"
#: Name of the LMDB file. LMDB adds a reader table with the suffix "-lock".
DATA_FILE: Final = "log.mdb"
TAIL_FILE: Final = "log.tail"
#: Name of the directory that a `KeyValueStore` gets.
STORE_NAME: Final = "log.store"
_DATABASES: Final = (DATA_FILE, STORE_NAME)
#: Suffix of a new store until it is complete.
NEW_SUFFIX: Final = ".new"
_SET_ASIDE_PREFIX: Final = "old-"
_RESTORE_DIRECTORY: Final = "restore.new"
#: The name of `_RESTORE_DIRECTORY` while its files are moved into the log directory. Only if it
#: exists can a log in the log directory be the remains of a restore, which may be deleted.
_MOVING_DIRECTORY: Final = "restore.moving"
#: The entries that a restore moves into the log directory.
_RESTORED_NAMES: Final = (ORIGIN_FILE, SNAPSHOT_DIRECTORY, *_DATABASES)

#: Errors of the operating system if another process has the lock. Other errors mean that the file
#: system does not support locks.
_LOCKED_ERRORS: Final = frozenset({errno.EWOULDBLOCK, errno.EAGAIN, errno.EACCES})


@dataclass(frozen=True, slots=True)
class LogDirectory:
    """An open log directory. The owner must close `environment`, then release `lock`."""

    path: Path
    lock: Lock
    environment: Environment
    #: The contents of the database when it was opened.
    contents: records.Contents
    files: SnapshotFiles
    origin: Origin
    tail_file: TailFile
    #: The entries that only the tail file had at that time, and the state of the log with them.
    tail: TailContents
    #: True if the directory was copied or restored from a backup.
    was_copied: bool = False
    #: Identity of the files, to notice when they are deleted or replaced. None if they are
    #: simulated.
    file_identity: FileIdentity | None = None

    @classmethod
    def open(cls, database: Path, open_environment: Callable[[], Environment]) -> LogDirectory:
        """Create the directory of `database` if needed, lock it, and open the log in it.

        If that fails, the environment is closed and the lock is released.
        """
        path = database.parent
        with os_errors(path, "create the directory"):
            make_directories(path)
        lock = DirectoryLock(path / LOCK_FILE)
        with os_errors(path, "open the log in"), contextlib.ExitStack() as on_error:
            on_error.callback(lock.release)
            _check_not_restoring(path)
            environment = open_environment()
            on_error.callback(environment.close)
            files = SnapshotFiles(LocalDirectory(path / SNAPSHOT_DIRECTORY))
            # If `database` is a directory, the files in it are not included: a store can replace
            # them during its normal work.
            in_use = [path / LOCK_FILE, database]
            if database.name == DATA_FILE:
                # A `LogReader` can read safely only with the node's table of readers.
                in_use.append(path / (DATA_FILE + LOCK_SUFFIX))
            identity = FileIdentity(path, *in_use)
            directory = cls.from_environment(
                lock, environment, files, OriginFile(path), LocalTailFile(path, identity), identity
            )
            on_error.pop_all()
        return directory

    @classmethod
    def from_environment(
        cls,
        lock: Lock,
        environment: Environment,
        files: SnapshotFiles,
        origin: Origin,
        tail_file: TailFile,
        file_identity: FileIdentity | None = None,
    ) -> LogDirectory:
        """Read and check the log in an open environment, and prepare its directory.

        Unless the directory is a copy, this deletes unused snapshot files and replaces the file
        `ORIGIN`. The simulation calls this method with a simulated disk.
        """
        with environment.reading() as txn:
            contents = records.read_contents(environment, txn)
        tail = contents.read_tail(tail_file)
        was_copied = is_copy(contents, origin)
        # An old log can have been copied over a newer one. The snapshot files that it does not name
        # may then be all that is left of the newer data, so they are kept.
        files.open(decode_descriptor(contents.state.snapshot), keep_others=was_copied)
        if not was_copied:
            contents = replace_origin(environment, contents, origin)
        return cls(
            tail_file.path.parent, lock, environment, contents, files, origin, tail_file, tail,
            was_copied, file_identity,
        )  # fmt: skip


def check_database(path: Path, name: str) -> None:
    """Raise ConfigError if the directory `path` has the log of another backend than `name`.

    This is no StorageError, because callers must not take the log for a missing or damaged one.
    """
    check_not_rocksdb(path)
    if name != DATA_FILE and (path / DATA_FILE).exists():
        raise ConfigError(f"{path} has a log in LMDB: open it without `backend` or --backend")
    if name != STORE_NAME and (path / STORE_NAME).exists():
        raise ConfigError(
            f"{path} has a log in a KeyValueStore: pass the class of that store as `backend`, or "
            "to raftify-cli as --backend MODULE:CLASS"
        )


def check_empty(path: Path, name: str) -> None:
    """Check that a new log called `name` can be created in the directory `path`.

    A new log beside an existing one would not contain the votes of the node. If a crash has
    interrupted `set_aside_log`, this function completes it.

    Raises:
        ConfigError: the directory has a log of the other backend.
        StorageCorrupted: the directory has snapshots or a tail file, so its log was deleted.
    """
    check_database(path, name)
    _set_aside_snapshots(path)
    files = (path / SNAPSHOT_DIRECTORY).glob("*")
    has_snapshots = any(file.suffix in (FINISHED_SUFFIX, STOP_SUFFIX) for file in files)
    if has_snapshots or (path / TAIL_FILE).exists():
        raise StorageCorrupted(
            f"{path / name} is missing, but the directory has "
            f"{'snapshots' if has_snapshots else TAIL_FILE}. {RECOVERY_HINT}"
        )


@contextlib.contextmanager
def restored_directory(path: Path) -> Iterator[Path]:
    """Yield a place for a new log. After the block, move the log to the empty directory `path`.

    After an exception or a crash, no node can open `path` until the call was repeated successfully.
    Such a node would find no log, and could create a cluster without the data. `path` can be a
    mount point.

    Raises:
        ConfigError: the directory is not empty.
        StorageError: it is locked, or cannot be written.
    """
    temporary, moving = path / _RESTORE_DIRECTORY, path / _MOVING_DIRECTORY
    with os_errors(path, "restore the backup to"):
        make_directories(path)
        # The first check avoids a lock file in a wrong directory. The second one finds a log that a
        # node has created before the lock was taken.
        _check_has_no_data(path)
        with DirectoryLock(path / LOCK_FILE):
            _check_has_no_data(path)
            make_directories(temporary)
            # Delete the remains of an interrupted restore. `moving` is deleted last, because it
            # shows that the other files are such remains.
            for old in (*temporary.iterdir(), *(path / name for name in _RESTORED_NAMES), moving):
                if old.is_dir():
                    shutil.rmtree(old)
                old.unlink(missing_ok=True)
            yield temporary
            # If root restores into a directory of the node's user, that user must own the files.
            if sys.platform != "win32" and os.geteuid() == 0 != (owner := path.stat()).st_uid:
                for new in (path / LOCK_FILE, *temporary.rglob("*")):
                    os.lchown(new, owner.st_uid, owner.st_gid)
            temporary.rename(moving)
            sync_directory(path)
            for name in _RESTORED_NAMES:
                if (moving / name).exists():
                    (moving / name).rename(path / name)
            sync_directory(path)
            shutil.rmtree(moving)
            sync_directory(path)


def _check_has_no_data(path: Path) -> None:
    """Raise ConfigError if `path` has any data, except the remains of an interrupted restore."""
    names = {child.name for child in path.iterdir()} - {LOCK_FILE, "lost+found", _RESTORE_DIRECTORY}
    if _MOVING_DIRECTORY in names:
        names -= {_MOVING_DIRECTORY, *_RESTORED_NAMES, DATA_FILE + LOCK_SUFFIX}
    # A restore would delete or overwrite the target of a link.
    names |= {child.name for child in path.iterdir() if child.is_symlink()}
    if names:
        raise ConfigError(
            f"{path} is not empty ({', '.join(sorted(names)[:5])}): stop its node and move the "
            "files away, or use another directory"
        )


def _check_not_restoring(path: Path) -> None:
    if found := [
        name for name in (_RESTORE_DIRECTORY, _MOVING_DIRECTORY) if (path / name).exists()
    ]:
        raise NotALogDirectory(
            f"`raftify-cli restore` did not finish in {path}: repeat it. If you have moved the "
            f"earlier data back, delete {' and '.join(found)} instead"
        )


def set_aside_log(path: Path) -> None:
    """Move the log of the directory `path` and its snapshots to a new subdirectory `old-N`.

    The files `state.*` of a state machine move, too. The next start creates a new log. Nothing is
    deleted. This also works if `path` is a mount point. After a crash at any step, the database is
    in one of the two places. Repeating the call or opening the directory then moves the remaining
    files.

    Raises:
        StorageLocked: the log is open. Close its storage first.
        StorageError: the files cannot be moved.
    """
    with DirectoryLock(path / LOCK_FILE), os_errors(path, "move the log in"):
        for name in _DATABASES:
            if (path / name).exists():
                target = path / f"{_SET_ASIDE_PREFIX}{max(_subdirectories(path), default=0) + 1}"
                target.mkdir(DIRECTORY_MODE)
                # The state first, because a log can restore it. Its index belongs to that log.
                for file in sorted(path.glob("state.*")):
                    file.rename(target / file.name)
                (path / name).rename(target / name)
                sync_directory(target)
        _set_aside_snapshots(path)
        sync_directory(path)


def take_back_log(path: Path, old: Path) -> None:
    """Move the log in `old` back to the directory `path`. This reverses `set_aside_log`.

    `old` is one of `logs_set_aside`. The current log in `path` is deleted, so the caller must have
    checked that it is empty. The database is moved last. After a crash at any step, repeating the
    call is therefore safe.

    Raises:
        StorageLocked: the log is open.
        StorageError: the files cannot be moved.
    """
    with DirectoryLock(path / LOCK_FILE), os_errors(path, "move the log back to"):
        (path / DATA_FILE).unlink(missing_ok=True)
        shutil.rmtree(path / STORE_NAME, ignore_errors=True)
        if (old / SNAPSHOT_DIRECTORY).exists():
            shutil.rmtree(path / SNAPSHOT_DIRECTORY, ignore_errors=True)
            (old / SNAPSHOT_DIRECTORY).rename(path / SNAPSHOT_DIRECTORY)
        for name in (TAIL_FILE, *_DATABASES):
            if (old / name).exists():
                (old / name).replace(path / name)
                sync_directory(path)


def has_log_set_aside(path: Path) -> bool:
    """Return True if `set_aside_log` has moved a log in the directory `path`.

    A node with such a directory was a member of a cluster, so it must not create a new one.
    """
    return bool(logs_set_aside(path))


def _subdirectories(path: Path) -> dict[int, Path]:
    """Return the subdirectories `old-N` by number."""
    found = [(old, old.name.removeprefix(_SET_ASIDE_PREFIX)) for old in path.glob("old-*")]
    return {int(number): old for old, number in found if number.isdecimal()}


def logs_set_aside(path: Path) -> list[Path]:
    """Return the subdirectories with a log that was set aside, the oldest first."""
    return [
        old
        for _, old in sorted(_subdirectories(path).items())
        if any((old / name).exists() for name in _DATABASES)
    ]


def _set_aside_snapshots(path: Path) -> None:
    """Move the tail file and the snapshots to the newest `old-N`, which has their database.

    If that subdirectory has `snapshots`, the move is complete, and the files in `path` belong to a
    newer log. So `snapshots` is moved last, and is first created if it is missing.
    """
    source = path / SNAPSHOT_DIRECTORY
    for old in logs_set_aside(path)[-1:]:
        if not (old / SNAPSHOT_DIRECTORY).exists():
            if (path / TAIL_FILE).exists():
                (path / TAIL_FILE).rename(old / TAIL_FILE)
                sync_directory(old)
            source.mkdir(DIRECTORY_MODE, exist_ok=True)
            source.rename(old / SNAPSHOT_DIRECTORY)
            sync_directory(old)


class LocalTailFile:
    """A `TailFile` on the real disk.

    `identity` is that of the open log directory. If another directory has taken its path, this
    object neither creates nor deletes a file there, because that tail file would belong to another
    log.
    """

    size_bytes = 1 << 20

    def __init__(self, directory: Path, identity: FileIdentity | None = None) -> None:
        self.path = directory / TAIL_FILE
        self._directory = identity or FileIdentity(directory)
        #: The identity of the file that `create` has made; None if that file is not open.
        self._identity: FileIdentity | None = None
        self._file: FileIO | None = None

    def read(self) -> bytes:
        try:
            with open(self.path, "rb", opener=private_opener) as file:
                return file.read(self.size_bytes)
        except FileNotFoundError:
            return b""

    def create(self, data: bytes) -> None:
        self._directory.check()
        self.remove()
        try:
            # The whole file is written now, instead of being sparse. A later write then allocates
            # no block, so its flush need not wait for the journal of the file system.
            with open(self.path, "xb", opener=private_opener) as file:
                file.write(data)
                file.flush()
                sync_file(file.fileno())
                # Linux can cache this large write in units of many pages (folios), and would write
                # a whole unit for each small append. So drop the file from the cache.
                if sys.platform == "linux":
                    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        except OSError:
            self.remove()
            raise
        sync_directory(self.path.parent)
        self._file = FileIO(self.path, "r+", opener=private_opener)
        self._identity = FileIdentity(self.path.parent, self.path)

    def write(self, offsets: tuple[int, int], data: bytes) -> None:
        assert self._file is not None
        for offset in offsets:
            if sys.platform == "win32":
                self._file.seek(offset)
                count = self._file.write(data)
            else:
                # One system call instead of two. After each call, this thread waits for the GIL.
                count = os.pwrite(self._file.fileno(), data, offset)
            if count != len(data):
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        sync_file(self._file.fileno(), data_only=True)

    def sync(self) -> None:
        with open(self.path, "r+b", opener=private_opener) as file:
            sync_file(file.fileno(), data_only=True)

    def check(self) -> None:
        if (identity := self._identity) is not None:
            try:
                identity.check()
            except StorageError:
                # It is no error if the storage thread has removed the file during the check.
                if identity is self._identity:
                    raise

    def remove(self) -> None:
        self.close()
        with contextlib.suppress(StorageError):
            self._directory.check()
            self.path.unlink(missing_ok=True)

    def close(self) -> None:
        file, self._file, self._identity = self._file, None, None
        if file is not None:
            with contextlib.suppress(OSError):
                file.close()


class DirectoryLock(contextlib.AbstractContextManager["DirectoryLock"]):
    """An exclusive lock on a file. The operating system releases it when the process ends.

    The file is not deleted. Otherwise two processes could lock two different files of this name.
    """

    def __init__(self, path: Path) -> None:
        """Create the file `path` if needed, and lock it.

        Raises:
            StorageLocked: this process or another one has locked it.
            StorageError: the file cannot be opened, the file system does not support locks, or
                the log directory has a symbolic link.
        """
        # Each change of a log directory begins with this lock, so links are checked here once.
        reject_links(path.parent, LOG_NAMES)
        try:
            self._descriptor = private_opener(path, os.O_RDWR | os.O_CREAT)
        except OSError as error:
            raise StorageError(f"cannot open the lock file {path}: {error.strerror}") from error
        self._held = True
        _held_locks.add(self)
        try:
            _lock(self._descriptor)
        except OSError as error:
            lock_error = self._lock_error(path, error)
            self.release()
            raise lock_error from error
        # The process id is only used in error messages, so a full disk is no problem here.
        with contextlib.suppress(OSError):
            os.ftruncate(self._descriptor, 0)
            os.write(self._descriptor, str(os.getpid()).encode())

    def __exit__(self, *_: object) -> None:
        self.release()

    def _lock_error(self, path: Path, error: OSError) -> StorageError:
        if error.errno not in _LOCKED_ERRORS:
            return StorageError(
                f"cannot lock {path}: {error.strerror or error}. Use a log directory on a file "
                "system that supports locks"
            )
        owner = os.read(self._descriptor, 32).decode("ascii", "replace").strip()
        return StorageLocked(
            f"{path.parent} is already open in {_describe_process(owner)}: stop that node first, "
            "or use another directory for this one"
        )

    def release(self) -> None:
        """Release the lock. Further calls have no effect."""
        if self._held:
            self._held = False
            _held_locks.discard(self)
            with contextlib.suppress(OSError):
                os.close(self._descriptor)


#: The locks that this process holds, for `_release_after_fork`.
_held_locks: Final[set[DirectoryLock]] = set()


def _release_after_fork() -> None:
    """Close the descriptors of the locks in a forked child. The parent keeps its locks.

    Otherwise a directory would stay locked after the end of its node, for as long as the child
    runs.
    """
    for lock in [*_held_locks]:
        lock.release()


if sys.platform != "win32":
    os.register_at_fork(after_in_child=_release_after_fork)


def _describe_process(pid: str) -> str:
    if pid == str(os.getpid()):
        return "this process"
    return f"process {pid}" if pid.isdigit() else "another process"


def is_possibly_locked(path: Path) -> bool:
    """Return True if the lock file `path` is locked, or if that cannot be determined.

    Needs only read permission.
    """
    try:
        descriptor = private_opener(path, os.O_RDONLY)
    except FileNotFoundError:
        return False
    except OSError:
        return True
    try:
        return not _is_free(descriptor)
    finally:
        os.close(descriptor)


if sys.platform == "win32":

    def _lock(descriptor: int) -> None:
        # Lock a byte far behind the process id, because other processes cannot read a locked byte.
        os.lseek(descriptor, 1 << 20, os.SEEK_SET)
        msvcrt.locking(descriptor, msvcrt.LK_NBLCK, 1)
        os.lseek(descriptor, 0, os.SEEK_SET)

    def _is_free(_descriptor: int) -> bool:
        return False  # cannot be determined without write permission

else:

    def _lock(descriptor: int) -> None:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)

    def _is_free(descriptor: int) -> bool:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except OSError:
            return False
        return True


class FileIdentity(OpenFiles):
    """Open files of the log in `directory`, which must stay in place while the node runs."""

    def __init__(self, directory: Path, *paths: Path) -> None:
        super().__init__(*paths)
        self._directory = directory

    def check(self) -> None:
        """Raise StorageError if a file was deleted, moved, replaced or truncated.

        Can be called from any thread. It may wait for the disk.
        """
        if change := self.find_change():
            raise StorageError(
                f"the log directory {self._directory} was deleted, moved or replaced while the "
                f"node was running: {change}. The node stops, because data that it writes now "
                "would be lost. If the directory was moved, move it back. Then start the node "
                "again: if the directory is empty, Raft.open receives the data from the other nodes"
            )


class Origin(Protocol):
    """The file `ORIGIN` of a log directory. Methods raise OSError or StorageError.

    A node must not continue with an old copy of its log, because the votes and entries that it has
    acknowledged after the copy are missing. All checksums in a copy are valid. But a copied file
    gets a new inode number and birth time. So the log stores both values of the small file
    `ORIGIN`, and `is_copy` compares them with the file at each start. A directory whose `ORIGIN` is
    missing also counts as a copy, but one with an uninitialized log never does.
    `node/start/open_store.py` decides what happens with a copy. See the decision "Detecting
    copies".

    The comparison alone would miss `cp -r backup/. data/`, because an overwritten file keeps both
    values. So a start also replaces the file (`replace_origin`), unless the disk is full. For
    example, a backup is made of a stopped node whose log names file A. The next start replaces A by
    file B. If the backup is then copied over the directory, the log names A again, but the file
    still has the inode and the birth time of B. Each file also contains a random token, because a
    new file can get the inode number of a deleted one, and some file systems have no birth times.

    Not detected are a copy of a whole volume or virtual machine, which keeps both values, and a
    backup of the running node that overwrites the files before the next start.

    Invariants:

    - The log names the old and the new file before the new file replaces the old one. So a crash
      during a start does not make the directory look like a copy.
    - A start does not replace the file of a copy, so the directory counts as a copy until
      `raftify-cli recover` accepts it.

    The values of a file are an `Origins` with one item: the token in the file as the key, and the
    file's inode number and birth time.
    """

    def read(self) -> Origins:
        """Return the values of the current file; empty if there is none."""
        ...

    def create(self) -> Origins:
        """Create and sync the next file under a temporary name, and return its values.

        Raises StorageFull if there is no space.
        """
        ...

    def activate(self) -> None:
        """Replace the current file by the next one."""
        ...


class OriginFile:
    """Implements `Origin` on the real disk."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / ORIGIN_FILE
        self._next = directory / (ORIGIN_FILE + NEW_SUFFIX)

    def read(self) -> Origins:
        try:
            with open(self._path, "rb", opener=private_opener) as file:
                token = file.read().decode("ascii", "replace").partition("\n")[0].rstrip("\r")
        except FileNotFoundError:
            return {}
        return _origin_of(self._path, token)

    def create(self) -> Origins:
        token = secrets.token_hex(8)
        with os_errors(self._next, "create the file"):
            self._next.unlink(missing_ok=True)
            with open(self._next, "x", encoding="ascii", opener=private_opener) as file:
                file.write(f"{token}\n{_NOTE}")
                file.flush()
                # Root can run `raftify-cli recover` in a directory of the node's user. That user
                # must be able to read the file, so it gets the owner of the lock file.
                if sys.platform != "win32":
                    with contextlib.suppress(OSError):
                        os.fchown(file.fileno(), self._path.with_name(LOCK_FILE).stat().st_uid, -1)
                sync_file(file.fileno())
        return _origin_of(self._next, token)

    def activate(self) -> None:
        self._next.replace(self._path)
        sync_directory(self._path.parent)


def is_copy(contents: records.Contents, origin: Origin) -> bool:
    """Return True if the directory with these contents was copied or restored from a backup.

    A store without an identity never counts as a copy, because it has no votes and no entries.
    """
    if contents.identity is None:
        return False
    known = contents.origins
    return not any(
        token in known and _is_same_file(found, known[token])
        for token, found in origin.read().items()
    )


def _is_same_file(one: tuple[int, int | None], other: tuple[int, int | None]) -> bool:
    """Compare two values of `Origins`. An unknown birth time matches any other.

    A new version of Python or of the operating system can make the birth time available, or return
    it with another precision.
    """
    (inode, birth_time), (other_inode, other_birth_time) = one, other
    if birth_time is None or other_birth_time is None:
        return inode == other_inode
    return inode == other_inode and abs(birth_time - other_birth_time) < _BIRTH_TIME_PRECISION


def replace_origin(
    environment: Environment, contents: records.Contents, origin: Origin
) -> records.Contents:
    """Replace the file `ORIGIN`, and return `contents` as they are after that.

    The new file is created under a temporary name. One transaction then stores the values of the
    current and of the new file, and finally the new file is renamed. After a crash at any step, the
    log therefore has the values of the current file. If the disk is full, the current file stays.

    Raises:
        StorageFull: the disk is full, and the store is new.
    """
    current = origin.read()
    try:
        origins = current | origin.create()
        if origins == contents.origins:
            return contents  # a simulated file, which is never replaced
        # A new store has no file that must stay until the transaction is committed.
        if not current:
            origin.activate()
        data = schema.encode_origins(origins)
        state = contents.state
        with environment.reserved_space(), environment.writing() as txn:
            checksums = records.put_record(
                environment, txn, contents.checksums, schema.ORIGIN_KEY, data
            )
            records.put_state(environment, txn, state, state, checksums)
    except StorageFull:
        # A new store has no origin in its log yet. Without one, it would later look like a copy.
        if contents.identity is None:
            raise
        return contents
    if current:
        origin.activate()
    txn_id = environment.last_txn_id()
    return replace(contents, origins=origins, checksums=checksums, txn_id=txn_id)


def existing_origins(origin: Origin) -> Origins:
    """Return the values of the file `ORIGIN`, which is created if it is missing."""
    origins = origin.read()
    if not origins:
        origins = origin.create()
        origin.activate()
    return origins


def _origin_of(path: Path, token: str) -> Origins:
    return {token: (path.stat().st_ino, _birth_time(path))}


def _birth_time(path: Path) -> int | None:
    """Return the birth time of a file in nanoseconds, or None if it is unknown. Raises OSError."""
    if sys.platform == "win32":
        return None  # a renamed file gets the time of the file that it replaces ("tunneling")
    seconds = getattr(path.stat(), "st_birthtime", None)
    if seconds is not None:
        return int(seconds * 1e9)
    try:
        statx = ctypes.CDLL(None).statx
    except (AttributeError, OSError, TypeError):
        return None
    result = ctypes.create_string_buffer(_STATX_BYTES)
    if statx(_AT_FDCWD, os.fsencode(path), 0, _STATX_BTIME, result) != 0:
        return None
    if not _STATX_MASK.unpack_from(result)[0] & _STATX_BTIME:
        return None
    whole_seconds, nanoseconds = _STATX_TIME.unpack_from(result, _STATX_BTIME_OFFSET)
    return int(whole_seconds * 10**9 + nanoseconds)
