"""The limit of a cgroup, the size of a child, and the choice of the child to kill."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from raftify_objects.server.memory import MemoryGuard, choose_victims, memory_limit, size_of
from tests.support.programs import needs_proc

MIB = 1 << 20


@needs_proc
@pytest.mark.parametrize(
    ("cgroups", "files"),
    [
        ("0::/", {"memory.max": "1000"}),
        ("0::/system.slice/a.service", {"system.slice/a.service/memory.max": "1000"}),
        ("0::/a/b", {"a/b/memory.max": "max", "a/memory.max": "1000", "c/memory.max": "5"}),
        ("0::/a", {"a/memory.max": "2000", "a/memory.high": "1000"}),
        ("5:cpu:/b\n4:memory:/a\n0::/", {"memory/a/memory.limit_in_bytes": "1000"}),
        ("4:memory:/docker/abc", {"memory/memory.limit_in_bytes": "1000"}),
    ],
    ids=["container", "systemd", "parent", "high", "version 1", "container with version 1"],
)
def test_the_lowest_limit_of_the_cgroup_and_its_parents_counts(
    tmp_path: Path, cgroups: str, files: dict[str, str]
) -> None:
    machine = memory_limit(tmp_path)
    contents = {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
    for name, text in (contents | {"proc/self/cgroup": cgroups}).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert machine > memory_limit(tmp_path) == 1000


@pytest.mark.parametrize(
    ("sizes", "victims"),
    [
        ([900, 50, 50], []),
        ([0, 950, 100], [1]),
        ([700, 200, 150], [1]),
        ([700, 200, 200, 200], [1, 2]),
        ([800, 150, 100], [0]),
        ([700, *[10] * 40], []),
    ],
)
def test_the_largest_child_is_killed_but_the_one_for_commands_has_priority(
    sizes: list[int], victims: list[int]
) -> None:
    """The first size is that of the child for commands."""
    by_pid = {pid: size * MIB for pid, size in enumerate(sizes)}
    assert [*choose_victims(by_pid, [0], 1000 * MIB)] == victims


#: Its import takes 48 MiB. It then runs one line of its input.
CHILD = """
import mmap, os, signal, tempfile
SIZE = 48 << 20
imported = b"x" * SIZE
def fork():
    if not os.fork():
        signal.pause()
def read_records():
    with tempfile.TemporaryFile(dir="/dev/shm") as file:
        file.truncate(SIZE)
        records = mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)
    return records, records[::mmap.PAGESIZE]
kept = eval(input("imported\\n"))
input("done\\n")
"""


@needs_proc
@pytest.mark.real
@pytest.mark.parametrize(
    ("code", "is_killed"),
    [
        ("b'y' * SIZE", True),
        ("b'y' * SIZE, fork()", True),
        ("mmap.mmap(-1, SIZE)", False),
        ("read_records()", False),
        ("[fork() for _ in range(8)]", False),
    ],
)
def test_a_child_counts_with_the_memory_that_it_has_added(code: str, is_killed: bool) -> None:
    pipe = subprocess.PIPE
    command = [sys.executable, "-S", "-c", CHILD]
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True, process_group=0) as child:
        try:
            assert child.stdout is not None
            assert child.stdout.readline() == "imported\n"
            bases = {child.pid: size_of(child.pid)}
            print(code, file=child.stdin, flush=True)
            assert child.stdout.readline() == "done\n"
            assert bool(MemoryGuard(64 * MIB).find_victims(bases, [])) == is_killed
        finally:
            os.killpg(child.pid, signal.SIGKILL)
