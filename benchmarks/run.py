"""The command line options and the main function that the cluster benchmarks share."""

from __future__ import annotations

import argparse
import asyncio
import os
from collections.abc import Callable, Collection, Coroutine, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager
from pathlib import Path

from benchmarks.driver import Cluster, InvalidRun, Program
from benchmarks.peers.machine import objections, observe_machine
from benchmarks.results import Results
from examples.support.children import TOP, ChildFailed
from raftify.raft.config.secret import generate_secret

#: The exit code after Ctrl-C. No results are saved then.
INTERRUPTED = 130
#: Seconds for each measurement of the machine's speed. A run with very short rounds uses less.
_SPEED_SECONDS = 3
_METHOD = (
    "All processes run on one machine and use the loopback interface. Unless noted otherwise, a "
    "cluster has three members, entries have 100 bytes, and a write returns when a majority has "
    "synced it and the leader has applied it. Local: the process of the leader sends the requests. "
    "Client: another process sends them. CPU time is the sum of all processes. A measurement is "
    "valid if no request fails, the leader stays the same, and each node applies exactly the "
    "acknowledged writes."
)


def create_parser(
    name: str,
    description: str | None,
    parts: Collection[str],
    seconds: float,
    *,
    storage: bool = True,
) -> argparse.ArgumentParser:
    """Return a parser with the common options. `parts` are the values of `--only`."""
    parser = argparse.ArgumentParser(prog=f"python -m benchmarks.{name}", description=description)
    parser.set_defaults(name=name)
    add = parser.add_argument
    add("--only", nargs="+", choices=list(parts), default=list(parts), help="measure only these")
    add("--rounds", type=int, default=3, help="number of rounds (default: %(default)s)")
    add("--seconds", type=float, default=seconds, help=f"for each measurement (default: {seconds})")
    add("--quick", action="store_true", help="one very short round, to test the program")
    add("--secret", action="store_true", help="protect the clusters of raftify with a secret")
    # The default temporary directory is not used for the data, because it may be in memory.
    add(
        "--results", type=Path, default=TOP / "bench-results", metavar="DIR",
        help="directory for the results and the data of the nodes (default: bench-results)",
    )  # fmt: skip
    if storage:
        add("--storage", choices=["lmdb", "rocksdb"], default="lmdb", help="default: lmdb")
    return parser


class Run:
    """The options and the results of one run of a benchmark."""

    def __init__(self, parser: argparse.ArgumentParser) -> None:
        self.arguments = arguments = parser.parse_args()
        if arguments.rounds < 1 or not 0 < arguments.seconds <= 30:
            parser.error("--rounds must be at least 1, and --seconds above 0 and at most 30")
        self.rounds: int = 1 if arguments.quick else arguments.rounds
        self.seconds: float = 0.02 if arguments.quick else arguments.seconds
        self.directory: Path = arguments.results.resolve()
        self._options = {"storage": arguments.storage} if "storage" in arguments else {}
        # All nodes and clients inherit the variable.
        os.environ["RAFTIFY_SECRET"] = generate_secret() if arguments.secret else ""
        os.environ.pop("RAFTIFY_SECRET_FILE", None)
        shown = self._options | ({"protection": "secret"} if arguments.secret else {})
        self.results = Results(rounds=self.rounds, seconds=self.seconds, **shown)
        self.results.notes.append(_METHOD)

    def cluster(self, size: int = 3, **options: object) -> AbstractAsyncContextManager[Cluster]:
        """Run a new cluster of raftify. `benchmarks.node` lists the options."""
        return Cluster.open(Program(options={**self._options, **options}), self.directory, size)

    @contextmanager
    def part(self, name: str) -> Iterator[None]:
        """Record a failure of the block in the results, and continue after it."""
        print(f"== {name}", flush=True)
        try:
            yield
        except (ChildFailed, InvalidRun) as error:
            print(f"{name} failed: {error}", flush=True)
            self.results.failures.append(f"{name}: {error}")

    def main(self, measure: Callable[[Run], Coroutine[None, None, None]]) -> int:
        """Run `measure`, print and save the results, and return the exit code."""
        self.directory.mkdir(parents=True, exist_ok=True)
        settings = self.results.settings
        try:
            with observe_machine(settings, min(_SPEED_SECONDS, 8 * self.seconds)):
                asyncio.run(measure(self))
        except KeyboardInterrupt:
            print("stopped by Ctrl-C; all node processes have exited")
            return INTERRUPTED
        if self.arguments.quick:
            self.results.objections.append("a run with --quick only tests the program")
        self.results.objections += objections(settings)
        if self.results.tables:
            print(f"\n{self.results.as_markdown()}")
            for path in self.results.save(self.directory / self.arguments.name):
                print(f"wrote {path}")
        return 1 if self.results.failures else 0
