"""Kills writers at selected system calls, and checks the store that each of them leaves.

    python -m tests.storage.kill_points DIRECTORY FIRST_SEED END_SEED

A child process writes to the store. At some time it installs a seccomp filter (Linux), with which
the kernel kills it at the next system call of one kind: writing the pages of a transaction, syncing
them, writing the meta page, or writing, syncing, renaming or deleting a snapshot file. As with
`kill -9`, no handler runs.
"""

from __future__ import annotations

import ctypes
import errno
import os
import platform
import signal
import struct
import sys
from collections import Counter
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Final

from raftify.errors import StorageError
from raftify.settings.config import Config
from raftify.storage import LmdbStorage, LogReader, MemStorage, WriteBatch
from raftify.storage.records.directory import LocalTailFile
from raftify.testing.suites.log_cases import describe, take_step
from tests.storage.making import IDENTITY, MEMBERS, make_entries
from tests.support.arguments import directory_and_seeds

NUMBERS: Final = {
    "x86_64": {
        "write": 1,
        "lseek": 8,
        "pwrite64": 18,
        "writev": 20,
        "fsync": 74,
        "fdatasync": 75,
        "rename": 82,
        "unlink": 87,
    },
    "aarch64": {
        "unlink": 35,
        "rename": 38,
        "lseek": 62,
        "write": 64,
        "writev": 66,
        "pwrite64": 68,
        "fsync": 82,
        "fdatasync": 83,
    },
}.get(platform.machine() if sys.platform == "linux" else "", {})

NO_NEW_PRIVILEGES, _SET_SECCOMP, _FILTER = 38, 22, 2
LOAD, IF_EQUAL, _IF_AT_LEAST, RETURN = 0x20, 0x15, 0x35, 0x06
ALLOW, _KILL, _FAIL = 0x7FFF0000, 0x80000000, 0x00050000
INSTRUCTION: Final = struct.Struct("HBBI")
#: LMDB writes only this part of a meta page.
_META_BYTES: Final = 120
#: Maximum number of steps that a writer takes after it has installed the filter.
_STEPS: Final = 60


@dataclass(frozen=True)
class Point:
    """One kind of system call. `argument` must be at least `at_least`, or equal if `exactly`."""

    name: str
    call: str
    argument: int = 0
    at_least: int = 0
    exactly: bool = False

    def program(self, error: int) -> bytes:
        """Return a seccomp filter that kills the process, or makes the call fail with `error`."""
        compare = IF_EQUAL if self.exactly else _IF_AT_LEAST
        instructions = [
            (LOAD, 0, 0, 0),
            (IF_EQUAL, 0, 3, NUMBERS[self.call]),
            # The lower half of the argument, on little-endian machines.
            (LOAD, 0, 0, 16 + 8 * self.argument),
            (compare, 0, 1, self.at_least),
            (RETURN, 0, 0, _FAIL | error if error else _KILL),
            (RETURN, 0, 0, ALLOW),
        ]
        return b"".join(INSTRUCTION.pack(*one) for one in instructions)


def points(rng: Random) -> list[Point]:
    """Return one point of each kind. "pages beyond" is at a random page."""
    page = 4096 * rng.randrange(2, 60)
    return [
        Point("pages", "writev"),
        Point("pages beyond", "lseek", argument=1, at_least=page),
        Point("one page", "pwrite64", argument=2, at_least=4096, exactly=True),
        Point("second copy", "pwrite64", argument=3, at_least=LocalTailFile.size_bytes // 2),
        Point("sync", "fdatasync"),
        Point("meta page", "pwrite64", argument=2, at_least=_META_BYTES, exactly=True),
        # Descriptor 3 and higher, because the process reports its progress on standard output.
        Point("snapshot bytes", "write", argument=0, at_least=3),
        Point("snapshot sync", "fsync"),
        Point("snapshot name", "rename"),
        Point("snapshot removal", "unlink"),
    ]


def is_possible() -> bool:
    """Return True if this machine supports such filters."""
    if not NUMBERS or sys.byteorder != "little":
        return False
    pid = os.fork()
    if pid == 0:
        die_at(Point("sync", "fdatasync"))
        os.fdatasync(0)
        os._exit(0)
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == -signal.SIGSYS


def die_at(point: Point, error: int = 0) -> None:
    """Install a filter that kills this process at the next such call.

    With `error`, each such call fails instead. The filter cannot be removed.
    """
    libc = ctypes.CDLL(None, use_errno=True)
    code = point.program(error)
    buffer = ctypes.create_string_buffer(code, len(code))
    length = len(code) // INSTRUCTION.size
    header = struct.pack("HxxxxxxQ", length, ctypes.addressof(buffer))
    if libc.prctl(NO_NEW_PRIVILEGES, 1, 0, 0, 0) == 0:
        libc.prctl(_SET_SECCOMP, _FILTER, ctypes.create_string_buffer(header, len(header)), 0, 0)


def try_life(directory: Path, seed: int) -> Counter[str]:
    """Kill a writer at each kind of system call. Return how many were killed at each.

    Raises:
        AssertionError: a store has neither the state before the last step nor the one after it.
    """
    rng = Random(seed)
    storage = LmdbStorage.create(directory)
    storage.initialize(IDENTITY, MEMBERS)
    storage.close()
    model = MemStorage.create()
    model.initialize(IDENTITY, MEMBERS)
    died: Counter[str] = Counter()
    step = seed * 100_000
    kinds = points(rng)
    rng.shuffle(kinds)
    for point in kinds:
        done, killed = _write_until_killed(directory, step, rng.randrange(20), point)
        for one in range(step, done + 1):
            take_step(model, one)
        step = done + 1
        died[point.name if killed else "never"] += 1
        storage = LmdbStorage.create(directory, Config(entry_cache_bytes=0))
        found = describe(storage)
        if found != describe(model):
            take_step(model, step)
            step += 1
        if found != describe(model):
            raise AssertionError(f"seed {seed}: the store is wrong after a kill at {point}")
        if len(list((directory / "snapshots").iterdir())) > 1:
            raise AssertionError(f"seed {seed}: files of old snapshots were not deleted")
        storage.close()
        with LogReader.open(directory) as reader:
            damage = list(reader.verify())
        if damage:
            raise AssertionError(f"seed {seed}: corrupted after a kill at {point}: {damage}")
    return died


def _write_until_killed(directory: Path, step: int, before: int, point: Point) -> tuple[int, bool]:
    """Run a writer. Return the last step that it reported, and whether it was killed."""
    report, to_report = os.pipe()
    pid = os.fork()
    if pid == 0:
        try:
            storage = LmdbStorage.create(directory)
            # Report on standard output, so that the filter can distinguish it from the log's files.
            os.dup2(to_report, 1)
            for one in range(step, step + before + _STEPS):
                if one == step + before:
                    die_at(point)
                take_step(storage, one)
                os.write(1, b"%d\n" % one)
            os._exit(0)
        finally:
            os._exit(1)
    os.close(to_report)
    with os.fdopen(report, "rb") as reports:
        output = reports.read()
    code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    if code not in (0, -signal.SIGSYS):
        raise AssertionError(f"the writer ended with {code}")
    reported = output.split()
    return int(reported[-1]) if reported else step - 1, code != 0


def try_errors(directory: Path) -> Counter[str]:
    """Make each kind of system call fail permanently. Return how often each error was raised.

    Raises:
        AssertionError: earlier writes are lost, or a failed write is partly stored.
    """
    raised: Counter[str] = Counter()
    for point in points(Random(1)):
        for error in (errno.EIO, errno.ENOSPC):
            here = directory / f"{point.name} {error}".replace(" ", "_")
            storage = LmdbStorage.create(here)
            storage.initialize(IDENTITY, MEMBERS)
            storage.write(WriteBatch(entries=make_entries(2, 50)))
            storage.close()
            pid = os.fork()
            if pid == 0:
                os._exit(_write_with_failing_call(here, point, error))
            raised[_RESULTS[os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])]] += 1
            storage = LmdbStorage.create(here)
            last = storage.last_index()
            held = [*make_entries(2, 50), *make_entries(50, last + 1, size=3000)]
            if last not in (49, 89) or storage.entries(2, last + 1) != held:
                raise AssertionError(f"the log ends at {last} after a failed {point}")
            storage.close()
    return raised


_RESULTS: Final = (
    "nothing failed",
    "StorageError",
    "StorageFull",
    "StorageCorrupted",
    "something else",
)


def _write_with_failing_call(directory: Path, point: Point, error: int) -> int:
    """Write twice while a system call fails. Return the position in _RESULTS of what was raised."""
    codes = [0]
    try:
        storage = LmdbStorage.create(directory)
        die_at(point, error)
        for _ in range(2):
            try:
                storage.write(WriteBatch(entries=make_entries(50, 90, size=3000)))
            except StorageError as raised:
                codes.append(_RESULTS.index(type(raised).__name__))
    except BaseException:  # noqa: BLE001 - reported by the exit code
        return len(_RESULTS) - 1
    return max(codes)


def main() -> None:
    """Run several seeds, and print how many writers were killed at each system call."""
    directory, first, end = directory_and_seeds("tests.storage.kill_points", __doc__)
    if not is_possible():
        print("impossible: 1")  # noqa: T201 - read by the tests
        return
    died: Counter[str] = Counter()
    for seed in range(first, end):
        died += try_life(directory / f"life{seed}", seed)
    died += try_errors(directory)
    for what, count in sorted(died.items()):
        print(f"{what}: {count}")  # noqa: T201 - read by the tests


if __name__ == "__main__":
    main()
