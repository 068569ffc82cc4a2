"""A long test without a majority: `python -m tests.robustness.load.absent_members --minutes 20`.

Two of three nodes are stopped. The third one tries to reach them all the time, and must not use
more and more memory, descriptors, threads or tasks (see `tests/robustness/load/growth.py`). Then
one returns, and a write must succeed. The program writes absent.csv to bench-results.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import tempfile
from pathlib import Path

from examples.support.children import Children
from raftify.concurrency.tasks import new_event_loop
from tests.robustness.load.__main__ import SETTINGS, LoadTest
from tests.robustness.load.growth import MIN_SAMPLES, judge
from tests.robustness.load.samples import SampleFile
from tests.robustness.state_machine import Write
from tests.support.arguments import positive

_SAMPLE_INTERVAL = 5.0
#: Seconds in which a write must succeed after another node has started: two elections.
_RECOVERY_SECONDS = 4.0


async def run(minutes: float, directory: Path, results: Path) -> list[str]:
    """Run the test and return all errors."""
    loop = asyncio.get_running_loop()
    async with Children() as children:
        with SampleFile(results / "absent.csv") as samples:
            test = LoadTest(directory, children, samples, SETTINGS)
            await test.start_cluster()
            remaining, *absent = test.nodes
            for name in absent:
                await test.nodes.pop(name).quit()
            start, seconds = loop.time(), 0.0
            while seconds < minutes * 60:
                await asyncio.sleep(min(_SAMPLE_INTERVAL, minutes * 60 / (2 * MIN_SAMPLES)))
                seconds = loop.time() - start
                await test.sample_nodes(seconds, "steady")
            findings = judge(samples.read())
            await test.start(absent[0])
            start = loop.time()
            await test.nodes[remaining].call("propose", Write.put("key", "value").decode(), 30.0)
            recovery = loop.time() - start
    lines = [str(finding) for finding in findings if finding.before or finding.after]
    print("\n".join(lines), f"first write after {recovery:.2f} s", sep="\n")  # noqa: T201 - a program
    errors = [str(finding) for finding in findings if finding.grown]
    if recovery > _RECOVERY_SECONDS:
        errors.append(f"no write for {recovery:.1f} s after another node had returned")
    return errors


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.robustness.load.absent_members")
    parser.add_argument("--minutes", type=positive, default=20.0)
    parser.add_argument("--results", type=Path, default=Path("bench-results"))
    arguments = parser.parse_args()
    arguments.results.mkdir(parents=True, exist_ok=True)
    with (
        tempfile.TemporaryDirectory(prefix="absent-", dir=arguments.results) as work,
        asyncio.Runner(loop_factory=new_event_loop) as runner,
    ):
        errors = runner.run(run(arguments.minutes, Path(work), arguments.results))
    print("\n".join(["FAILED:", *errors] if errors else ["OK"]))  # noqa: T201 - a program
    return 1 if errors else 0


if __name__ == "__main__":
    sys.exit(main())
