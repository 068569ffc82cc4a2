"""The tables of the add-on's page on performance.

`python -m addons.objects.benchmarks.peers.report FILE` publishes the JSON file of a finished run.
"""

from __future__ import annotations

import sys
from pathlib import Path

from benchmarks.driver import RATE
from benchmarks.peers.report import CLIENT_WRITE, Report
from examples.support.children import TOP

#: The titles of further loads.
CLIENT_READ = "read of a client"
IMPORT = "import in batches of 500"
PAGES = "read in pages of 1,000"


class ObjectsReport(Report):
    documents = (TOP / "addons/objects/docs/performance.md",)

    def blocks(self) -> dict[str, str]:
        return super().blocks() | {
            "rates": self._table("Per second", (CLIENT_WRITE, CLIENT_READ), RATE),
            "records": self._table("Records per second", (IMPORT, PAGES), RATE),
        }


if __name__ == "__main__":
    ObjectsReport.read(Path(sys.argv[1])).publish()
