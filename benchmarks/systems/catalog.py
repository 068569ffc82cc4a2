"""The compared systems: their settings, and the commands that build and start them."""

from __future__ import annotations

import shutil
import subprocess
import sys
from dataclasses import dataclass, replace
from importlib.util import find_spec
from pathlib import Path

from benchmarks.driver import InvalidRun, Program
from benchmarks.load import IN_FLIGHT
from benchmarks.process import UNTUNED

_SOURCES = Path(__file__).parent


@dataclass(frozen=True, slots=True)
class System:
    """A system with its settings.

    Attributes:
        note: the work for one write, and the settings that differ from the defaults.
        folder: the folder with the Go or Rust source code. `prepare` then sets the command.
        package: an optional Python package that the program needs.
    """

    title: str
    note: str
    program: Program
    max_in_flight: int = IN_FLIGHT[-1]
    folder: str = ""
    package: str = ""


ETCD = System(
    "etcd",
    "Version 3.7 with default settings and without TLS. The Python client calls gRPC directly, "
    "with one connection to the leader. A call is a put of 100 bytes. All locks use one lease.",
    Program(options=UNTUNED, ports_per_node=2, writes_per_lock=2),
    folder="etcd",
)
#: The libraries. Their state machines only count entries.
SYSTEMS = {
    "raftify": System(
        "raftify",
        "gRPC streams and LMDB. Default settings, including snapshots and log compaction, and the "
        "event loop of asyncio. `apply` is a coroutine.",
        Program(options=UNTUNED),
    ),
    "tuned": System(
        "raftify, tuned", "With uvloop and `tune_interpreter`.", Program(), package="uvloop"
    ),
    "rocksdb": System(
        "raftify with RocksDB",
        "RocksDB instead of LMDB.",
        Program(options={**UNTUNED, "storage": "rocksdb"}),
        package="rocksdict",
    ),
    "hashicorp": System(
        "hashicorp/raft",
        "Version 1.7.3 with TCP and raft-wal 0.4.0, which flushes once for each batch of at most "
        "64 entries. No snapshots. Not default: BatchApplyCh, and a LogCache of 4,096 entries.",
        Program(),
        folder="hashicorp",
    ),
    "hashicorp-1024": System(
        "hashicorp/raft, batches of 1,024",
        "As hashicorp/raft, with MaxAppendEntries=1024, the largest valid value.",
        Program(options={"max_append_entries": 1024}),
        folder="hashicorp",
    ),
    "dragonboat": System(
        "dragonboat",
        "Version 4 of December 2022 with TCP and Pebble, which flushes once for each batch. One "
        "shard; dragonboat is designed for many. SyncPropose without deduplication. No snapshots. "
        "Set: RTTMillisecond=50, HeartbeatRTT=2, ElectionRTT=20, CheckQuorum.",
        Program(),
        folder="dragonboat",
    ),
    "raftify-rs": System(
        "raftify for Rust",
        "Version 0.1.82 with gRPC calls and LMDB. Set: election_tick=10, heartbeat_tick=3. It is "
        "measured up to 64 in flight, because a round with 1,024 did not end within 45 s.",
        Program(),
        max_in_flight=64,
        folder="raftify-rs",
    ),
    "pysyncobj": System(
        "PySyncObj, not synced",
        "TCP and a memory-mapped journal that is not synced. With its default timers, it sends a "
        "batch every 0.1 s. Not default: the journal is on, and log compaction is off.",
        Program([sys.executable, "-m", "benchmarks.systems.syncobj"]),
        package="pysyncobj",
    ),
}


def from_checkout(directory: Path) -> System:
    """Return a system that uses the package `raftify` in `directory` with these benchmarks."""
    start = (
        f"import runpy, sys; sys.path.insert(0, {str(directory)!r}); import raftify; "
        "sys.path.append(sys.path.pop(0)); runpy.run_module('benchmarks.node', run_name='__main__')"
    )
    program = Program([sys.executable, "-c", start], UNTUNED)
    return System(f"raftify in {directory.name}", "Another checkout, with LMDB.", program)


class Unavailable(Exception):
    """A system cannot run on this machine."""


def prepare(system: System, directory: Path) -> System:
    """Return the system with its command. Build its program in `directory` if it is missing.

    Raises:
        Unavailable: a compiler or a package is missing.
        InvalidRun: the build has failed.
    """
    if system.package and find_spec(system.package) is None:
        raise Unavailable(f"the package {system.package} is not installed")
    if not system.folder:
        return system
    executable = directory / system.folder
    if not executable.exists():
        try:
            build(_SOURCES / system.folder, executable)
        except subprocess.CalledProcessError as error:
            raise InvalidRun(f"the build has failed: {error}") from error
    return replace(system, program=replace(system.program, command=[str(executable)]))


def build(source: Path, executable: Path) -> None:
    """Build a Go or Rust program. Raise `Unavailable` if a compiler is missing."""
    is_go = (source / "go.mod").exists()
    for compiler in ["go"] if is_go else ["cargo", "protoc"]:
        if shutil.which(compiler) is None:
            raise Unavailable(f"the build needs the program {compiler}, which is not installed")
    print(f"building {executable}; this can take several minutes", flush=True)
    if is_go:
        subprocess.run(["go", "build", "-o", executable, "."], cwd=source, check=True)
        return
    # Cargo writes files next to the source code, so it gets a copy.
    copy = executable.with_name(f"{source.name}-source")
    shutil.copytree(source, copy, dirs_exist_ok=True)
    subprocess.run(["cargo", "build", "--release", "--target-dir", "target"], cwd=copy, check=True)
    shutil.copy(copy / "target" / "release" / source.name, executable)
