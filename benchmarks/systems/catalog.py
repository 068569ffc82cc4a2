"""The compared systems: their settings, and the commands that build and start them."""

from __future__ import annotations

import shutil
import subprocess
import sys
from dataclasses import dataclass, field, replace
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from benchmarks.driver import Program
from benchmarks.load import IN_FLIGHT
from raftify.settings.tls import generate_secret

_SOURCES = Path(__file__).parent
PYTHON = (sys.executable, "-m")
_WITH_SECRET = ("env", f"RAFTIFY_SECRET={generate_secret()}", *PYTHON)


@dataclass(frozen=True, slots=True)
class System:
    """A system with its settings.

    Attributes:
        client: the command of the client. Without it, the leader's process sends the requests.
        is_own_client: the program of the nodes is also the client.
        options: arguments for the program.
        folder: the folder with the Go or Rust source code. `program_of` then sets the command.
        package: an optional Python package that the program needs.
        round_factor: a factor for the seconds of a round, because a round needs several requests.
        has_slow_disk: each of its flushes gets a delay.
        skips_slow_disk: it is not measured on the slow disk, which keeps the run short.
        runs_alone: its idle nodes need so much CPU time that they would slow the other systems.
    """

    title: str
    program: Program = field(default_factory=Program)
    client: tuple[str, ...] = ()
    is_own_client: bool = False
    options: tuple[str, ...] = ()
    folder: str = ""
    package: str = ""
    max_in_flight: int = IN_FLIGHT[-1]
    round_factor: int = 1
    has_slow_disk: bool = False
    skips_slow_disk: bool = False
    runs_alone: bool = False


def variant(system: System, option: str, **changes: Any) -> System:
    """Return a system with other settings. Its program has the values for `option`."""
    title = f"{system.title}, {option.replace('-', ' ')}"
    return replace(system, title=title, options=(option,), **changes)


COUNTER = System("raftify, counter")
TYPED = System("raftify, dataclasses", Program((*PYTHON, "benchmarks.stores")))
SQLITE = replace(TYPED, title="raftify, SQLite", options=("sqlite",), skips_slow_disk=True)
BUSY = replace(TYPED, options=("busy",))
HASHICORP = System("hashicorp/raft", folder="hashicorp")
RUST = System(
    "raftify for Rust",
    folder="raftify-rs",
    max_in_flight=64,  # a round with 1,024 did not end within 45 s
    round_factor=8,
    skips_slow_disk=True,
)
SYNCOBJ = System(
    "PySyncObj",
    Program((*PYTHON, "benchmarks.systems.syncobj")),
    package="pysyncobj",
    round_factor=4,
    skips_slow_disk=True,
)
#: The variants of each library. hashicorp/raft and PySyncObj do the work of `TYPED`.
LIBRARIES = {
    "raftify": [COUNTER, TYPED, SQLITE],
    "hashicorp": [HASHICORP, variant(HASHICORP, "large-batches")],
    "raftify-rs": [RUST, variant(RUST, "large-batches")],
    "pysyncobj": [
        SYNCOBJ,
        variant(SYNCOBJ, "no-batches", round_factor=1),
        variant(SYNCOBJ, "short-timers", round_factor=1, runs_alone=True),
    ],
}
SERVICE = System(
    "raftify, Python client",
    Program((*_WITH_SECRET, "benchmarks.stores")),
    client=(*_WITH_SECRET, "benchmarks.stores"),
)
WEB = System(
    "raftify, dataclasses, aiohttp",
    Program((*PYTHON, "benchmarks.peers.web"), ports_per_node=2),
    client=(*PYTHON, "benchmarks.peers.web"),
    max_in_flight=64,  # many systems allow a process only 1,024 files
)
ETCD_WITH_GO = System(
    "etcd, Go client", Program(ports_per_node=2), folder="etcd", is_own_client=True
)
ETCD = System(
    "etcd",
    Program(ports_per_node=2),
    client=(*PYTHON, "benchmarks.peers.clients"),
    folder="etcd",
    max_in_flight=64,
)
ETCD_WITH_PYTHON = replace(ETCD, title="etcd, Python client")
BLOCKING_CLIENTS = [
    replace(each, client=(*each.client, "blocking"), max_in_flight=1)
    for each in (SERVICE, ETCD_WITH_PYTHON)
]


def command_with_checkout(directory: Path, module: str) -> tuple[str, ...]:
    """Return a command that runs `module` with the package `raftify` in `directory`."""
    start = (
        f"import runpy, sys; sys.path.insert(0, {str(directory)!r}); import raftify; "
        f"sys.path.append(sys.path.pop(0)); runpy.run_module({module!r}, run_name='__main__')"
    )
    return (sys.executable, "-c", start)


def from_checkout(system: System, directory: Path) -> System:
    """Return a system of raftify that uses the package in `directory` with these benchmarks."""

    def convert(command: tuple[str, ...]) -> tuple[str, ...]:
        return command and (*command[:-3], *command_with_checkout(directory, command[-1]))

    program = replace(system.program, command=convert(system.program.command))
    title = f"{system.title} in {directory.name}"
    return replace(system, title=title, program=program, client=convert(system.client))


class Unavailable(Exception):
    """A system cannot run on this machine."""


def program_of(system: System, directory: Path) -> Program:
    """Return the program of a system. Build it in `directory` if it is missing.

    Raises:
        Unavailable: a compiler or a package is missing, or the build has failed.
    """
    if system.package and find_spec(system.package) is None:
        raise Unavailable(f"the package {system.package} is not installed")
    if not system.folder:
        return replace(system.program, command=(*system.program.command, *system.options))
    executable = directory / system.folder
    if not executable.exists():
        try:
            build(_SOURCES / system.folder, executable)
        except subprocess.CalledProcessError as error:
            raise Unavailable(f"the build has failed: {error}") from error
    return replace(system.program, command=(str(executable), *system.options))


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
