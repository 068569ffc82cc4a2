"""Simulates a power failure before each sync of a real storage, and opens the files that remain.

    python -m tests.storage.sync_points DIRECTORY FIRST_SEED END_SEED

The last part of DIRECTORY selects the backend: "lmdb", "sqlite" or "rocksdb".

A kill does not show a missing sync, because the kernel keeps the data. And LMDB syncs in C, where
no mock can see it. So a child process writes to the store under a seccomp filter (Linux), which
needs no privileges. The kernel pauses the child at each sync, and notifies this process. `Disk`
then records what the call makes durable: the contents of one file, or the names in one directory.

For example, the child has completed 7 steps, and syncs the tail file in step 8. This process copies
the durable data to another directory, and opens it. The store must have the state after step 7 or
step 8. If step 7 had omitted its sync, the store would have the state after step 6.

All unsynced data is lost here. `page_images` and `test_tail.py` cover writes that partly survive.

Invariants:

- The durable data changes only at a sync. So the moment before a sync has the most completed steps
  for this data, and no other moment needs a check.
- The child does not run during a check.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import platform
import select
import shutil
import signal
import socket
import struct
import traceback
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Final, NoReturn

from examples.kvstore.log_store import SqliteStore
from raftify.storage import KeyValueStorage, LmdbStorage, MemStorage, StableStorage
from raftify.testing.suites.log_cases import describe, take_step
from tests.storage import kill_points
from tests.storage.kill_points import ALLOW, IF_EQUAL, INSTRUCTION, LOAD, NUMBERS, RETURN
from tests.storage.making import IDENTITY, MEMBERS
from tests.support.arguments import directory_and_seeds
from tests.support.storage.rocksdb import open_rocksdb

_STEPS: Final = 40
#: The constants and structures of `man seccomp_unotify`.
_SECCOMP: Final = {"x86_64": 317, "aarch64": 277}.get(platform.machine(), 0)
_SET_FILTER, _NEW_LISTENER, _NOTIFY, _CONTINUE = 1, 8, 0x7FC00000, 1
_RECEIVE, _SEND = 0xC0502100, 0xC0182101
_NOTIFICATION: Final = struct.Struct("QI4xi12x6Q")
_RESPONSE: Final = struct.Struct("QqiI")

Open = Callable[[Path], StableStorage]


class Disk:
    """The durable part of the directory `root`. Files and directories are identified by inode."""

    def __init__(self, root: Path) -> None:
        self._root = root.stat().st_ino
        self._contents: dict[int, bytearray] = {}
        #: The entries of each directory: the inode, and whether it is a directory.
        self._names: dict[int, dict[str, tuple[int, bool]]] = {}
        #: An open descriptor for each inode, so that no later file gets its number.
        self._descriptors: dict[int, int] = {}

    def sync(self, path: Path) -> None:
        inode = self._keep(path)
        if path.is_dir():
            self._names[inode] = {p.name: (self._keep(p), p.is_dir()) for p in path.iterdir()}
        else:
            self._contents[inode] = bytearray(path.read_bytes())

    def write_through(self, path: Path, offset: int, data: bytes) -> None:
        """Record a write to a descriptor with O_DSYNC. It makes only its own bytes durable."""
        contents = self._contents.setdefault(self._keep(path), bytearray())
        contents += bytes(max(offset - len(contents), 0))
        contents[offset : offset + len(data)] = data

    def copy_to(self, target: Path, directory: int = 0) -> None:
        """Create the directory `target` with the durable names and contents."""
        target.mkdir()
        for name, (inode, is_directory) in self._names.get(directory or self._root, {}).items():
            if is_directory:
                self.copy_to(target / name, inode)
            else:
                (target / name).write_bytes(self._contents.get(inode, b""))

    def close(self) -> None:
        for descriptor in self._descriptors.values():
            os.close(descriptor)

    def _keep(self, path: Path) -> int:
        inode = path.stat().st_ino
        if inode not in self._descriptors:
            self._descriptors[inode] = os.open(path, os.O_RDONLY)
        return inode


def _listen() -> int:
    """Pause this process at each sync and `pwrite`. Return the descriptor that reports them."""
    instructions = [(LOAD, 0, 0, 0)]
    for call in ("fsync", "fdatasync", "pwrite64"):
        instructions += [(IF_EQUAL, 0, 1, NUMBERS[call]), (RETURN, 0, 0, _NOTIFY)]
    instructions.append((RETURN, 0, 0, ALLOW))
    code = ctypes.create_string_buffer(b"".join(INSTRUCTION.pack(*one) for one in instructions))
    header = struct.pack("HP", len(instructions), ctypes.addressof(code))
    libc = ctypes.CDLL(None, use_errno=True)
    libc.prctl(kill_points.NO_NEW_PRIVILEGES, 1, 0, 0, 0)
    listener: int = libc.syscall(_SECCOMP, _SET_FILTER, _NEW_LISTENER, header)
    if listener < 0:
        raise OSError(ctypes.get_errno(), "cannot install the seccomp filter")
    return listener


def _write(
    open_store: Open, path: Path, steps: range, parent: socket.socket, done: mmap.mmap
) -> NoReturn:
    """Run in the child. `done` has the number of completed steps, which include `initialize`."""
    try:
        listener = _listen()
        socket.send_fds(parent, [b"."], [listener])
        os.close(listener)
        storage = open_store(path)
        storage.initialize(IDENTITY, MEMBERS)
        done[0] = 1
        for number, step in enumerate(steps, 1):
            take_step(storage, step)
            done[0] += 1
            if number == len(steps) // 2:  # a clean stop moves the entries of the tail file
                storage.close()
                storage = open_store(path)
        os._exit(0)
    except BaseException:  # noqa: BLE001 - the child must not continue the code of its parent
        traceback.print_exc()
        os._exit(1)


def _syncs(listener: int, child: socket.socket, disk: Disk) -> Iterator[str]:
    """Yield the kind of file before each sync of the child, and "end" after its exit."""
    import fcntl  # noqa: PLC0415 - not on Windows

    poll = select.poll()
    poll.register(listener, select.POLLIN)
    poll.register(child, select.POLLIN)  # it becomes readable when the child exits
    while (listener, select.POLLIN) in poll.poll():
        request = bytearray(_NOTIFICATION.size)
        fcntl.ioctl(listener, _RECEIVE, request)
        key, thread, call, descriptor, address, size, offset, *_ = _NOTIFICATION.unpack(request)
        path = Path(f"/proc/{thread}/fd/{descriptor}")
        flags = int(Path(f"/proc/{thread}/fdinfo/{descriptor}").read_text().split()[3], 8)
        if call != NUMBERS["pwrite64"]:
            yield "directory" if path.is_dir() else path.readlink().suffix
            disk.sync(path)
        elif flags & os.O_DSYNC:
            yield path.readlink().suffix
            with Path(f"/proc/{thread}/mem").open("rb") as memory:
                disk.write_through(path, offset, os.pread(memory.fileno(), size, address))
        fcntl.ioctl(listener, _SEND, _RESPONSE.pack(key, 0, 0, _CONTINUE))
    yield "end"


def _states(steps: range) -> list[object]:
    """Return the correct contents of the store after each number of completed steps."""
    model = MemStorage.create()
    states = [describe(model)]
    model.initialize(IDENTITY, MEMBERS)
    states.append(describe(model))
    for step in steps:
        take_step(model, step)
        states.append(describe(model))
    return states


def try_seed(open_store: Open, directory: Path, seed: int) -> Counter[str]:
    """Let the power fail before each sync of one writer. Return the syncs by the kind of file.

    Raises:
        AssertionError: a store lacks a completed step.
        StorageError: a store cannot be opened.
    """
    steps = range(seed * 1000, seed * 1000 + _STEPS)
    states = _states(steps)
    live = directory / "live"
    image = directory / "image"
    live.mkdir(parents=True)
    done = mmap.mmap(-1, 1)
    child, parent = socket.socketpair()
    if (pid := os.fork()) == 0:
        _write(open_store, live / "log", steps, parent, done)
    parent.close()
    found: Counter[str] = Counter()
    try:
        with child, closing(Disk(live)) as disk:
            (listener,) = socket.recv_fds(child, 1, 1)[1]
            for kind in _syncs(listener, child, disk):
                found[kind] += 1
                disk.copy_to(image)
                with closing(open_store(image / "log")) as storage:
                    is_complete = describe(storage) in states[done[0] : done[0] + 2]
                assert is_complete, f"seed {seed}: step {done[0]} is lost at a sync of {kind}"
                shutil.rmtree(image)
            os.close(listener)
    finally:
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
    assert done[0] == len(states) - 1, "the writer has failed"
    return found


def main() -> None:
    """Run several seeds, and print the number of power failures for each kind of file."""
    directory, first, end = directory_and_seeds("tests.storage.sync_points", __doc__)
    found: Counter[str] = Counter()
    backends: dict[str, Open] = {
        "lmdb": LmdbStorage.create,
        "sqlite": partial(KeyValueStorage.create, SqliteStore),
        "rocksdb": partial(KeyValueStorage.create, open_rocksdb),
    }
    open_store = backends[directory.name]
    if kill_points.is_possible():
        for seed in range(first, end):
            found += try_seed(open_store, directory / f"life{seed}", seed)
    else:
        found["impossible"] = 1
    for what, count in sorted(found.items()):
        print(f"{what}: {count}")  # noqa: T201 - read by the tests


if __name__ == "__main__":
    main()
