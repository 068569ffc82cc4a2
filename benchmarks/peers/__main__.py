"""Compare raftify with other systems. docs/explanation/performance.md describes the method.

The parts are:

  fast      `raft.propose` beside other Raft libraries, and `raft.read`
  alone     a library that would disturb the others in the part fast
  slow      `raft.propose` with 1 ms added to each flush
  clients   `RaftServiceClient.propose` beside etcd with its clients
"""

from __future__ import annotations

import sys
from collections.abc import Sequence

from benchmarks.peers import report
from benchmarks.peers.comparison import Load, Parts, absolute, make_parser, parse, run
from benchmarks.peers.pages import PagesReport
from benchmarks.systems import catalog
from benchmarks.systems.catalog import LIBRARIES, System


def parts_with(libraries: Sequence[System]) -> Parts:
    on_slow_disk = {s.title: s for s in libraries if not s.skips_slow_disk}
    clients = {
        s.title: s for s in (catalog.SERVICE, catalog.ETCD_WITH_PYTHON, catalog.ETCD_WITH_GO)
    }
    return {
        "fast": [
            Load(report.WRITE, "write", {s.title: s for s in libraries if not s.runs_alone}),
            Load(report.READ, "read", {catalog.COUNTER.title: catalog.COUNTER}),
        ],
        "alone": [Load(report.WRITE, "write", {s.title: s for s in libraries if s.runs_alone})],
        "slow": [Load(report.SLOW_WRITE, "write", on_slow_disk)],
        "clients": [Load(report.CLIENT_WRITE, "write", clients)],
    }


def main() -> int:
    parser = make_parser(__package__, __doc__, list(parts_with([])))
    add = parser.add_argument
    add(
        "--systems", nargs="+", choices=list(LIBRARIES), default=list(LIBRARIES),
        help="measure only these libraries in the parts fast, alone and slow",
    )  # fmt: skip
    add(
        "--checkout", type=absolute, metavar="DIR",
        help="also measure the writes of DIR/raftify in the parts fast and slow",
    )  # fmt: skip
    arguments = parse(parser)
    if arguments.checkout and not (arguments.checkout / "raftify" / "__init__.py").exists():
        parser.error(f"--checkout: {arguments.checkout} does not contain the package raftify")
    libraries = [system for name in arguments.systems for system in LIBRARIES[name]]
    if arguments.checkout:
        libraries.append(catalog.from_checkout(arguments.checkout))
    results = PagesReport({})
    if arguments.checkout or arguments.systems != list(LIBRARIES):
        results.objections.append("the pages need a run without --systems and --checkout")
    return run(parts_with(libraries), arguments, results)


if __name__ == "__main__":
    sys.exit(main())
