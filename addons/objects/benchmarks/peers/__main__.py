"""Compare replicated objects with other systems. It has the method of `benchmarks.peers`.

The parts are:

  clients   `Client.call` and `Client.read` beside etcd
  records   the import and the pages of pydantic records beside SQLite
"""

from __future__ import annotations

import sys
from dataclasses import replace

from addons.objects.benchmarks.peers.report import CLIENT_READ, IMPORT, PAGES, ObjectsReport
from benchmarks.driver import Program
from benchmarks.peers.comparison import Load, make_parser, parse, run
from benchmarks.peers.report import CLIENT_WRITE
from benchmarks.systems.catalog import ETCD, PYTHON, WITH_SECRET, System

OBJECTS = System(
    "`Client.call` (objects)",
    Program((*WITH_SECRET, f"{__package__}.clients", "node")),
    client=(*WITH_SECRET, f"{__package__}.clients", "client"),
    max_in_flight=64,
    needs_data=True,
)
SQLITE = System(
    "SQLite",
    Program((*PYTHON, f"{__package__}.records", "sqlite")),
    package="pydantic",
    members=1,
    max_in_flight=1,
    round_factor=2,
    needs_data=True,
)
RECORDS = replace(
    SQLITE,
    title="raftify",
    program=Program((*WITH_SECRET, f"{__package__}.records", "node")),
    client=(*WITH_SECRET, f"{__package__}.records", "client"),
)
_IMPORTERS = {s.title: s for s in (RECORDS, SQLITE)}
PARTS = {
    "clients": [
        Load(CLIENT_WRITE, "write", {s.title: s for s in (OBJECTS, ETCD)}),
        Load(CLIENT_READ, "read", {"`Client.read` (objects)": OBJECTS, "etcd": ETCD}),
    ],
    "records": [Load(IMPORT, "write", _IMPORTERS), Load(PAGES, "read_pages", _IMPORTERS)],
}

if __name__ == "__main__":
    arguments = parse(make_parser(__package__, __doc__, list(PARTS)))
    sys.exit(run(PARTS, arguments, ObjectsReport({})))
