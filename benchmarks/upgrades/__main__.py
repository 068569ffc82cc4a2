"""Measure a rolling upgrade, a `for_each`, and the costs of an index. Needs Linux."""

from __future__ import annotations

import sys

from benchmarks.run import Run, create_parser
from benchmarks.upgrades.cluster import measure_cluster
from benchmarks.upgrades.store import measure_store


async def measure(run: Run) -> None:
    arguments = run.arguments
    records = 200 if arguments.quick else arguments.records
    run.results.settings["flush_ms"] = arguments.flush_ms
    run.results.settings["kill_every"] = arguments.kill_every or "never"
    run.results.settings["sweep_seconds"] = arguments.sweep_seconds or "no limit"
    if "cluster" in arguments.only:
        with run.part("cluster"):
            await measure_cluster(run, records)
    if "store" in arguments.only:
        with run.part("store"):
            measure_store(run, sorted({min(10_000, records), records}))


if __name__ == "__main__":
    parser = create_parser("upgrades", __doc__, ["cluster", "store"], seconds=1, storage=False)
    add = parser.add_argument
    add("--records", type=int, default=100_000, help="default: %(default)s")
    add("--flush-ms", type=int, default=0, help="add this delay to each flush of the members")
    add("--kill-every", type=float, metavar="SECONDS", help="kill the leader during the upgrade")
    add("--sweep-seconds", type=float, help="cancel the `for_each` after this time")
    add("--only-upgrade", action="store_true", help="run no `for_each` on the cluster")
    parser.set_defaults(rounds=1)
    sys.exit(Run(parser).main(measure))
