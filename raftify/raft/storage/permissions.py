"""File modes: only the user of a node may read its data."""

from __future__ import annotations

import logging
import os
import re
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import Final

FILE_MODE: Final = 0o600
DIRECTORY_MODE: Final = 0o700
_GROUP_AND_OTHERS: Final = 0o077

#: The names that raftify creates in a log directory, and in an archive (with store ids).
LOG_NAMES: Final = re.compile(
    r"(LOCK|ORIGIN|log\.mdb|log\.rocksdb)(\.new)?(-lock)?|snapshots|old-\d+"
)
ARCHIVE_NAMES: Final = re.compile(r"\d{20}-\d{20}\.entries(\.tmp)?|[0-9a-f]{32}")


def private_opener(path: str, flags: int) -> int:
    """Create a file with FILE_MODE. This is an `opener` for `open`."""
    return os.open(path, flags, FILE_MODE)


def restrict(directory: Path, names: re.Pattern[str], logger: logging.Logger) -> None:
    """Remove the permissions of other users from the `names` in `directory`, or log a warning.

    Earlier releases and RocksDB create files with such permissions. The directory itself keeps its
    mode if it may have another purpose.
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
        # If root runs `raftify-cli recover`, the user of the node must be able to read the files
        # that RocksDB creates meanwhile.
        elif status.st_uid == 0 != path.parent.stat().st_uid and path.parent.suffix == ".rocksdb":
            return
        if status.st_mode & _GROUP_AND_OTHERS and not stat.S_ISLNK(status.st_mode):
            path.chmod(stat.S_IMODE(status.st_mode) & ~_GROUP_AND_OTHERS)
    except FileNotFoundError:
        pass  # RocksDB deletes files in the background
    except OSError as error:
        yield error
