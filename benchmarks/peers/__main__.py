"""Compare raftify with other systems. docs/reference/performance.md describes the method.

The parts are:

  writes    `raft.propose` beside other Raft libraries, also with 1 ms added to each flush, and
            on a follower; and `raft.read`
  alone     a library that would disturb the others in the part writes
  busy      `raft.propose` with 1 ms of other work in each iteration of the event loops
  web       `raft.propose` in the handler of a web server, with one write in each request
  clients   `RaftServiceClient.propose` beside etcd with its clients
  blocking  a write and a read of one blocking caller, beside etcd with a blocking caller
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from benchmarks.driver import RESULTS
from benchmarks.peers import report
from benchmarks.peers.comparison import Load, Parts, absolute, run
from benchmarks.peers.pages import PagesReport
from benchmarks.systems import catalog
from benchmarks.systems.catalog import LIBRARIES, System
from examples.support.children import TOP


def parts_with(libraries: Sequence[System], checkout: Path | None = None) -> Parts:
    """Return the parts. With `checkout`, each row of raftify gets a second one."""

    def rows(*systems: System) -> dict[str, System]:
        own = [each for each in systems if each.title.startswith("raftify,")]
        others = [catalog.from_checkout(each, checkout) for each in own] if checkout else []
        return {each.title: each for each in (*systems, *others)}

    clients = rows(catalog.SERVICE, catalog.ETCD_WITH_PYTHON, catalog.ETCD_WITH_GO)
    slow = [replace(each, has_slow_disk=True) for each in libraries if not each.skips_slow_disk]
    return {
        "writes": [
            Load(report.WRITE, "write", rows(*(s for s in libraries if not s.runs_alone))),
            Load(report.SLOW_WRITE, "write", rows(*slow)),
            Load(report.FOLLOWER_WRITE, "write", rows(catalog.TYPED), is_on_follower=True),
            Load(report.READ, "read", rows(catalog.COUNTER)),
        ],
        "alone": [Load(report.WRITE, "write", rows(*(s for s in libraries if s.runs_alone)))],
        "busy": [Load(report.BUSY_WRITE, "write", rows(catalog.BUSY))],
        "web": [Load(report.WEB_WRITE, "write", rows(catalog.WEB))],
        "clients": [Load(report.CLIENT_WRITE, "write", clients)],
        "blocking": [
            Load(report.BLOCKING_WRITE, "write", rows(*catalog.BLOCKING_CLIENTS)),
            Load(report.BLOCKING_READ, "read", rows(*catalog.BLOCKING_CLIENTS)),
        ],
    }


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog=f"python -m {__package__}",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add, parts = parser.add_argument, list(parts_with([]))
    add("--only", nargs="+", choices=parts, default=parts, help="measure only these parts")
    add("--rounds", type=int, default=7, help="default: %(default)s")
    add("--seconds", type=float, default=0.4, help="for each measurement (default: %(default)s)")
    add(
        "--build-dir", type=absolute, default=TOP / "build" / "peers", metavar="DIR",
        help="for the built programs; delete one to build it again (default: build/peers)",
    )  # fmt: skip
    add(
        "--results", type=absolute, default=RESULTS, metavar="DIR",
        help="for the results and the data of the nodes (default: bench-results)",
    )  # fmt: skip
    add("--publish", action="store_true", help="write the results into the pages")
    add(
        "--systems", nargs="+", choices=list(LIBRARIES), default=list(LIBRARIES),
        help="measure only these libraries in the parts writes and alone",
    )  # fmt: skip
    add(
        "--checkout", type=absolute, metavar="DIR",
        help="also measure DIR/raftify",
    )  # fmt: skip
    arguments = parser.parse_args()
    if arguments.rounds < 1 or not 0 < arguments.seconds <= 10:
        parser.error("--rounds must be at least 1, and --seconds above 0 and at most 10")
    if arguments.checkout and not (arguments.checkout / "raftify" / "__init__.py").exists():
        parser.error(f"--checkout: {arguments.checkout} does not contain the package raftify")
    return arguments


def main() -> int:
    arguments = parse_arguments()
    libraries = [system for name in arguments.systems for system in LIBRARIES[name]]
    results = PagesReport({})
    if arguments.checkout or arguments.systems != list(LIBRARIES):
        results.objections.append("the pages need a run without --systems and --checkout")
    return run(parts_with(libraries, arguments.checkout), arguments, results)


if __name__ == "__main__":
    sys.exit(main())
