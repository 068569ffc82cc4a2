"""Detection of log directories that were copied or restored from a backup.

A node must not continue with an old copy of its log, because the votes and entries that it has
acknowledged after the copy are missing. All checksums in a copy are valid. But a copied file gets a
new inode number and birth time. So the log stores both values of the small file `ORIGIN`, and
`is_copy` compares them with the file at each start. A directory whose `ORIGIN` is missing also
counts as a copy, but one with an uninitialized log never does. This module only detects a copy.
`cluster/open_store.py` decides what happens then. See the decision "Detecting copies".

The comparison alone would miss `cp -r backup/. data/`, because an overwritten file keeps both
values. So a start also replaces the file (`replace_origin`), unless the disk is full. For example,
a backup is made of a stopped node whose log names file A. The next start replaces A by file B. If
the backup is then copied over the directory, the log names A again, but the file still has the
inode and the birth time of B. Each file also contains a random token, because a new file can get
the inode number of a deleted one, and some file systems have no birth times.

Not detected are a copy of a whole volume or virtual machine, which keeps both values, and a backup
of the running node that overwrites the files before the next start.

Invariants:

- The log names the old and the new file before the new file replaces the old one. So a crash during
  a start does not make the directory look like a copy.
- A start does not replace the file of a copy, so the directory counts as a copy until
  `raftify-cli recover` accepts it.
"""

from __future__ import annotations

import ctypes
import os
import secrets
import struct
import sys
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final, Protocol

from raftify.concurrency.files import private_opener, sync_file
from raftify.errors import StorageFull
from raftify.storage.backend import Environment, os_errors, sync_directory
from raftify.storage.records import format as schema
from raftify.storage.records import metadata as records
from raftify.storage.records.format import Origins

ORIGIN_FILE: Final = "ORIGIN"
_NEW_SUFFIX: Final = ".new"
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


class Origin(Protocol):
    """The file `ORIGIN` of a log directory. Methods raise OSError or StorageError.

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
        self._next = directory / (ORIGIN_FILE + _NEW_SUFFIX)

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
                    with suppress(OSError):
                        os.fchown(file.fileno(), self._path.with_name("LOCK").stat().st_uid, -1)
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
