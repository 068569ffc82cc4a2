"""Decides whether an error of SQLite is caused by the statement, or by this machine.

| Cause | Example | Result |
|---|---|---|
| the statement or the data | a violated constraint | `apply` gets the error, and can catch it |
| this machine | the disk of the database is full | StorageError, which stops the node |
| a check confirms a damaged file | a page of zeros | the node restores its snapshot and its log |
| not known | an index does not match its table | ConfigError, also if `apply` catches the error |

The last kind fails the entry like a bug in `apply`, which is right for both causes. If each member
would have the error, the leader has it first, and rejects the entry. A follower that has it alone
pauses. A stop would be wrong, because one entry could then stop all members, at each start.
"""

from __future__ import annotations

import os
import shutil
import sqlite3
from collections.abc import Generator
from pathlib import Path
from typing import Final

from raftify.errors import ConfigError, StorageError, UnsupportedSnapshot
from raftify.errors.blocks import program_block

#: In a transaction, BUSY means that another statement of this connection is unfinished.
_OF_THE_STATEMENT: Final = frozenset({
    sqlite3.SQLITE_ABORT, sqlite3.SQLITE_AUTH, sqlite3.SQLITE_CONSTRAINT, sqlite3.SQLITE_ERROR,
    sqlite3.SQLITE_BUSY,
    sqlite3.SQLITE_LOCKED, sqlite3.SQLITE_MISMATCH, sqlite3.SQLITE_RANGE, sqlite3.SQLITE_TOOBIG,
})  # fmt: skip
#: A disk with less free space counts as full. A rollback does not shrink the WAL.
_FULL_BYTES: Final = 4 << 20
#: The lowest default of `max_page_count` among the versions of SQLite.
_NO_PAGE_LIMIT: Final = 2**30 - 1


class NoSpaceToRestore(UnsupportedSnapshot):
    """The disk is too small for a restore."""

    advice = "Free disk space. Unless it then copies the state of the leader, restart it"


class DamagedSnapshot(UnsupportedSnapshot):
    """The snapshot cannot repair the database."""

    advice = (
        "Unless it copies the state of the leader within a minute, no member may have a sound "
        "one. Restore a backup that `raftify-cli verify` accepts"
    )


def check_space_to_restore(folder: Path, size: int) -> None:
    """Raise if `size` more bytes would fill the disk, because that would stop the node."""
    needed = size + _FULL_BYTES
    if (free := shutil.disk_usage(folder).free) < needed:
        raise NoSpaceToRestore(
            f"it needs {needed >> 20} MiB in {folder}, but the disk has {free >> 20} MiB free"
        )


def is_fault(error: sqlite3.Error) -> bool:
    """Return True if this machine can have caused `error`."""
    code = getattr(error, "sqlite_errorcode", sqlite3.SQLITE_ERROR)
    # FTS5 reports a wrong use of its tables as a corruption.
    is_of_statement = code & 0xFF in _OF_THE_STATEMENT or code == sqlite3.SQLITE_CORRUPT_VTAB
    return not is_of_statement


@program_block
def storage_errors(path: Path | None) -> Generator[None]:
    """Convert a fault of the machine to StorageError, which stops the node."""
    try:
        yield
    except sqlite3.Error as error:
        if is_fault(error):
            raise StorageError(f"{path or 'the database'} cannot be used: {error!r}") from error
        raise


def of_unknown_cause(error: BaseException, path: Path, max_pages: int) -> ConfigError | None:
    """Return the error for a fault of a statement, unless the file `path` is its certain cause."""
    code = getattr(error, "sqlite_errorcode", None)
    if code == sqlite3.SQLITE_CORRUPT_INDEX:
        return ConfigError(
            f"an index in {path} does not match its table. If a release has changed a collation or "
            "a function of an index, run REINDEX in `migrate`. Otherwise the file is damaged"
        )
    if code in (sqlite3.SQLITE_IOERR_GETTEMPPATH, sqlite3.SQLITE_CANTOPEN):
        return ConfigError(f"SQLite cannot create a file in its {_temporary_folder()}")
    if code != sqlite3.SQLITE_FULL or max_pages < _NO_PAGE_LIMIT:
        return None
    if (free := shutil.disk_usage(path.parent).free) < _FULL_BYTES:
        return None
    return ConfigError(
        f"SQLite reports a full disk, but that of {path} has {free >> 20} MiB free. Either a table "
        "with AUTOINCREMENT has used the largest id, or SQLite has filled its "
        f"{_temporary_folder()}"
    )


def _temporary_folder() -> str:
    """Describe the folder that SQLite chooses, as in sqlite.org/tempfiles.html."""
    folders = os.getenv("SQLITE_TMPDIR"), os.getenv("TMPDIR"), "/var/tmp", "/usr/tmp", "/tmp"  # noqa: S108
    folder = next((each for each in folders if each and os.access(each, os.W_OK | os.X_OK)), ".")
    return f"temporary folder `{folder}`. SQLITE_TMPDIR selects another one"
