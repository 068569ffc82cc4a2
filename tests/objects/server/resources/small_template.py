"""A large template with a `MemoryGuard`. Each line of its input names the code for one child.

It prints whether the guard would kill the child, and how often a further check reads `smaps`.
"""

from __future__ import annotations

import mmap
import os
import signal
import sys
import tempfile
from collections.abc import Callable

from raftify.objects.server.memory import MemoryGuard, _size
from tests.support.linux import memfd_create

MIB = 1 << 20
BUDGET = 32 * MIB
#: The bytes of the template's data, and of the memory that the child uses.
SIZE = 48 * MIB
PAGES = range(0, SIZE, mmap.PAGESIZE)


def write(memory: mmap.mmap) -> object:
    for offset in PAGES:
        memory[offset] = 1
    return memory


def anonymous_map() -> object:
    return write(mmap.mmap(-1, SIZE))


def named_map() -> object:
    """Map a file as `multiprocessing.shared_memory` does."""
    named.truncate(SIZE)
    return write(mmap.mmap(named.fileno(), 0))


def written_memfd() -> int:
    file = memfd_create("test")
    for _ in range(SIZE // MIB):
        os.write(file, bytes(MIB))
    return file


def copied_pages() -> object:
    return write(imported)


def closed_memfd() -> None:
    file = written_memfd()
    pause()
    os.close(file)


def closed_map() -> None:
    with mmap.mmap(-1, SIZE) as memory:
        write(memory)
        pause()


def untouched_map() -> object:
    return mmap.mmap(-1, SIZE)


def records_on_tmpfs() -> object:
    """Map a file as LMDB does, and read all of it."""
    memory = mmap.mmap(records.fileno(), 0, prot=mmap.PROT_READ)
    return memory, sum(memory[offset] for offset in PAGES)


def replaced_records() -> object:
    """Keep a deleted file open for reading."""
    file = written_memfd()
    reader = os.open(f"/proc/self/fd/{file}", os.O_RDONLY)
    os.close(file)
    return reader


def memory_shared_with_forks() -> object:
    memory = b"x" * SIZE
    idle_forks()
    return memory


def idle_forks() -> None:
    for _ in range(8):
        if os.fork() == 0:
            signal.pause()


def pause() -> None:
    """Let the template check this child."""
    os.kill(os.getpid(), signal.SIGSTOP)


def run_child(code: Callable[[], object]) -> str:
    os.ftruncate(done, 0)
    # The reserve is an eighth of the limit.
    guard = MemoryGuard((_size(os.getpid()) + BUDGET) * 8 // 7)
    guard._member = 0  # the size of pytest is unknown
    if (child := os.fork()) == 0:
        os.setpgid(0, 0)
        pause()
        _kept = code()
        os.ftruncate(done, 1)
        pause()
    try:
        while True:
            assert os.WIFSTOPPED(os.waitpid(child, os.WUNTRACED)[1])
            victims = guard.find_victims([child], [])
            if os.fstat(done).st_size:
                break
            os.kill(child, signal.SIGCONT)
        opened.clear()
        assert guard.find_victims([child], []).keys() == victims.keys()
        scans = sum("smaps" in path for path in opened)
        return f"{'killed' if victims else 'spared'} {scans}"
    finally:
        os.killpg(child, signal.SIGKILL)
        os.waitpid(child, 0)


if __name__ == "__main__":
    imported = mmap.mmap(-1, SIZE, flags=mmap.MAP_PRIVATE)
    write(imported)
    done = memfd_create("done")
    opened = list[str]()
    sys.addaudithook(lambda event, args: opened.append(str(args[0])) if event == "open" else None)
    for line in sys.stdin:
        with (
            tempfile.TemporaryFile(dir="/dev/shm") as records,
            tempfile.NamedTemporaryFile(dir="/dev/shm") as named,
        ):
            records.truncate(SIZE)
            print(run_child(globals()[line.strip()]), flush=True)  # noqa: T201
