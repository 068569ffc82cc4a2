"""Chaos tests of a `State` class: real processes with real faults. Run `make chaos-objects`.

The workers and the lock holders of a class are killed and frozen. Then a cluster gets the power
cuts and the flipped bits of the framework's chaos tests, which need root and /dev/fuse.
"""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

from addons.objects.tests.robustness.chaos.leases.faults import LEASE_FAULTS
from addons.objects.tests.robustness.chaos.leases.runner import LeaseRun
from tests.robustness.chaos.__main__ import Suite, main, say
from tests.robustness.chaos.runner import Findings
from tests.support.arguments import natural


class ObjectsSuite(Suite):
    package = "addons.objects.tests.robustness.chaos"
    description = __doc__
    report = "chaos-objects"
    store, member = "objects", "addons.objects.tests.robustness.chaos.member"
    faults = LEASE_FAULTS

    def add_arguments(self, parser: argparse.ArgumentParser) -> None:
        parser.add_argument(
            "--lease-rounds",
            type=natural,
            default=1,
            help="how often each fault of workers and lock holders occurs, with the first size",
        )

    async def run_faults(
        self, arguments: argparse.Namespace, work: Path, *, namespaces: bool
    ) -> list[Findings]:
        if not arguments.lease_rounds:
            return []
        size, directory = arguments.sizes[0], work / "leases"
        directory.mkdir()
        say(f"{size} nodes; workers and lock holders")
        run = LeaseRun(size, directory, seed=arguments.seed, say=say)
        return [await run.run(arguments.lease_rounds, arguments.only)]


if __name__ == "__main__":
    sys.exit(main(ObjectsSuite()))
