"""The files of a simulated disk, and the access of one process to the disk.

The content of a file is durable after a sync of the file, its name after a sync of the folder. A
power failure loses the rest completely or partly: bytes at the end of a file are missing or zero,
and each unsynced creation, renaming or removal of a file has either happened or not.
"""

from __future__ import annotations

import errno
import io
import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import TYPE_CHECKING

from raftify.errors import StorageError
from raftify.storage.backend import UNLIMITED, os_errors

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer

#: Called with a description and the content of each durable write.
OnPersisted = Callable[[str, Sequence[bytes]], None]


class ProcessIsDead(StorageError):
    """The process that uses this storage has crashed. Its storage rejects all calls."""


@dataclass(slots=True)
class DiskHealth:
    """The current faults of a disk.

    Attributes:
        room_bytes: bytes that can be written until the disk is full; None for no limit.
        fail_reads, fail_writes: True if all reads or writes fail.
        free_bytes: returns the unused part of `SimulatedDisk.size_bytes`.
    """

    room_bytes: int | None = None
    fail_reads: bool = False
    fail_writes: bool = False
    free_bytes: Callable[[], int] = lambda: UNLIMITED


class DiskHandle:
    """The access of one process to a disk, until its storage is closed or the process crashes."""

    def __init__(self, health: DiskHealth, random: Random, on_persisted: OnPersisted) -> None:
        self.alive = True
        self.on_persisted = on_persisted
        self._health = health
        self._random = random
        self._operations_left = -1
        self._crash: Callable[[], None] = self.check_alive

    def crash_after(self, operations: int, crash: Callable[[], None]) -> None:
        """Call `crash` during a write, after `operations` more writes. -1 cancels this."""
        self._operations_left = operations
        self._crash = crash

    @property
    def crash_is_set(self) -> bool:
        return self._operations_left >= 0

    def check_alive(self) -> None:
        if not self.alive:
            raise ProcessIsDead("this process has crashed: open the disk again")

    def read_error(self) -> int:
        """Return the errno of a read at this moment; 0 if it succeeds."""
        self.check_alive()
        return errno.EIO if self._health.fail_reads else 0

    def write_error(self, size_bytes: int, growth_bytes: int = 0) -> int:
        """Return the errno of a write of `size_bytes` at this moment; 0 if it succeeds.

        The write enlarges its file by `growth_bytes`.
        """
        self.check_alive()
        health = self._health
        if health.fail_writes:
            return errno.EIO
        if growth_bytes > health.free_bytes():
            return errno.ENOSPC
        if health.room_bytes is not None:
            if size_bytes >= health.room_bytes:
                return errno.ENOSPC
            health.room_bytes -= size_bytes
        return 0

    def write(self, *, keep: Callable[[], None], drop: Callable[[], None]) -> None:
        """Execute a write by calling `keep`.

        If a crash is scheduled for this write, call either `keep` or `drop` at random, then crash.

        Raises:
            ProcessIsDead: the process has crashed, during this write or earlier.
        """
        self.check_alive()
        if self._operations_left != 0:
            self._operations_left -= 1
            return keep()
        (keep if self._random.random() < 0.5 else drop)()
        self._operations_left = -1
        self._crash()
        return self.check_alive()


class StoredFile:
    """The content of a file."""

    __slots__ = ("data", "synced_bytes")

    def __init__(self) -> None:
        self.data = bytearray()
        self.synced_bytes = 0

    def lose_power(self, random: Random) -> None:
        """Keep the synced data. Keep a random part of the rest."""
        lost_from = random.randint(self.synced_bytes, len(self.data))
        if random.random() < 0.5:
            del self.data[lost_from:]
        else:
            # The new size has reached the disk, the data has not.
            self.data[lost_from:] = bytes(len(self.data) - lost_from)
        self.synced_bytes = len(self.data)


@dataclass(frozen=True, slots=True)
class _Renaming:
    """Renames a file. Creates it if `before` is empty, and removes it if `name` is empty."""

    before: str
    name: str
    file: StoredFile | None

    def apply(self, names: dict[str, StoredFile]) -> None:
        if self.before:
            names.pop(self.before, None)
        if self.name and self.file is not None:
            names[self.name] = self.file


class StoredFolder:
    """The files of a folder by name: the current ones, and those after a power failure."""

    def __init__(self) -> None:
        self.names: dict[str, StoredFile] = {}
        self._durable: dict[str, StoredFile] = {}
        self._unsynced: list[_Renaming] = []

    def change(self, change: _Renaming) -> None:
        change.apply(self.names)
        self._unsynced.append(change)

    def sync(self) -> None:
        """Make all file names durable."""
        self._unsynced.clear()
        self._durable = dict(self.names)

    def image(self) -> Mapping[str, StoredFile]:
        """Return the durable files by name. The mapping is never modified, only replaced."""
        return self._durable

    def restore(self, image: Mapping[str, StoredFile]) -> None:
        """Replace all file names by those of `image`, durably."""
        self.names = dict(image)
        self.sync()

    def lose_power(self, random: Random) -> None:
        """Keep the synced files and names. Keep each other change of a name at random."""
        names = dict(self._durable)
        for change in self._unsynced:
            if random.random() < 0.5:
                change.apply(names)
        for file in names.values():
            file.lose_power(random)
        self.restore(names)


class SimulatedFolder:
    """Implements `Directory` for one process."""

    def __init__(self, path: Path, stored: StoredFolder, handle: DiskHandle) -> None:
        self.path = path
        self._stored = stored
        self._handle = handle

    def make(self) -> None:
        self._handle.check_alive()

    def names(self) -> list[str]:
        self._check_reading()
        return [*self._stored.names]

    def size(self, name: str) -> int:
        self._check_reading()
        return len(self._find(name).data)

    def create(self, name: str) -> SimulatedFile:
        self._check_writing(0)
        if name in self._stored.names:
            raise _os_error(errno.EEXIST)
        file = StoredFile()
        self._change(_Renaming("", name, file))
        return SimulatedFile(file, self._handle)

    def open(self, name: str) -> SimulatedReader:
        self._check_reading()
        return SimulatedReader(self._find(name), self._handle)

    def rename(self, name: str, new_name: str) -> None:
        self._check_writing(0)
        self._change(_Renaming(name, new_name, self._find(name)))

    def remove(self, name: str) -> None:
        # Removing files is possible on a full disk.
        self._handle.check_alive()
        if name in self._stored.names:
            self._change(_Renaming(name, "", None))

    def sync(self) -> None:
        with os_errors(self.path, "sync the directory"):
            self._check_writing(0)

        def keep() -> None:
            self._stored.sync()
            self._handle.on_persisted(
                "names synced", [name.encode() for name in self._stored.names]
            )

        self._handle.write(keep=keep, drop=_do_nothing)

    def _change(self, change: _Renaming) -> None:
        self._handle.write(keep=lambda: self._stored.change(change), drop=_do_nothing)

    def _find(self, name: str) -> StoredFile:
        try:
            return self._stored.names[name]
        except KeyError:
            raise _os_error(errno.ENOENT) from None

    def _check_reading(self) -> None:
        _check(self._handle.read_error())

    def _check_writing(self, size_bytes: int) -> None:
        _check(self._handle.write_error(size_bytes))


class SimulatedFile:
    """Implements `NewFile`."""

    def __init__(self, file: StoredFile, handle: DiskHandle) -> None:
        self._file = file
        self._handle = handle

    def write(self, data: bytes, /) -> int:
        _check(self._handle.write_error(len(data), len(data)))
        self._handle.write(keep=lambda: self._file.data.extend(data), drop=_do_nothing)
        return len(data)

    def sync(self) -> None:
        _check(self._handle.write_error(0))

        def keep() -> None:
            size, synced = len(self._file.data), self._file.synced_bytes
            self._file.synced_bytes = size
            self._handle.on_persisted(
                f"file of {size} bytes synced", [bytes(self._file.data[synced:])]
            )

        self._handle.write(keep=keep, drop=_do_nothing)

    def close(self) -> None:
        """Do nothing: closing a file does not sync it."""


class SimulatedReader:
    """Implements `OpenFile`. It remains readable after its name was removed."""

    def __init__(self, file: StoredFile, handle: DiskHandle) -> None:
        self._bytes = io.BytesIO(file.data)
        self._handle = handle
        self.seek = self._bytes.seek
        self.tell = self._bytes.tell
        self.fileno = self._bytes.fileno
        self.close = self._bytes.close

    def readinto(self, buffer: WriteableBuffer, /) -> int:
        _check(self._handle.read_error())
        return self._bytes.readinto(buffer)

    def readall(self) -> bytes:
        _check(self._handle.read_error())
        return self._bytes.read()


def _check(number: int) -> None:
    if number:
        raise _os_error(number)


def _os_error(number: int) -> OSError:
    return OSError(number, os.strerror(number))


def _do_nothing() -> None:
    """Drop a write."""
