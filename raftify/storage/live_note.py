"""LiveNote: a few numbers that survive the end of a process, but not a restart of its machine.

They are in a page of shared memory. So a write needs no system call, and no disk can delay it. An
unsynced file on a disk would not do: after a fault of the disk, it could return with older numbers.
This page has the last numbers, or it is missing.

A container can have the folder of shared memory on a disk, where a file survives a restart. So the
name of the file depends on the id of the boot.
"""

from __future__ import annotations

import mmap
import os
import sys
from collections.abc import Callable, MutableSequence
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from typing import Final, NamedTuple, cast

#: The number of unsigned 64-bit integers in a note.
NOTE_LENGTH: Final = 512
_FOLDER: Final = Path("/dev/shm")  # noqa: S108 - `open_live_note` checks the owner
_BOOT_ID: Final = Path("/proc/sys/kernel/random/boot_id")
_NOTE_BYTES: Final = 8 * NOTE_LENGTH


class LiveNote(NamedTuple):
    """An open note."""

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
        with suppress(OSError):
            path.unlink()

    with suppress(OSError):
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
