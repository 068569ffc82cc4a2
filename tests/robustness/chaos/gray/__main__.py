"""Injects gray failures into clusters of three real processes with default settings.

See docs/internals/testing.md. The exit code is 1 after a failure, and 2 if this
system has no network namespaces or no TUN devices.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import re
import shutil
import sys
import tempfile
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path

from raftify import new_event_loop
from raftify.settings.tls import generate_secret
from tests.robustness.chaos.gray.faults import FAULTS, RANDOM_LOSS, Fault
from tests.robustness.chaos.gray.measure import SETTLED, Result, measure, table
from tests.robustness.chaos.gray.packets import TUN, PacketNetwork
from tests.robustness.chaos.gray.processes import Processes
from tests.robustness.chaos.gray.quiet import QuietRun
from tests.robustness.chaos.namespaces import enter
from tests.support.arguments import count, positive
from tests.support.programs import program

say = partial(print, flush=True)
_WRITES_PER_SECOND = 10
#: It ends when its parent ends.
_BUSY = "import os\nparent = os.getppid()\nwhile os.getppid() == parent: sum(range(100_000))"


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog=f"python -m {__package__}", description=__doc__)
    add = parser.add_argument
    add("--only", default="", metavar="REGEX", help="selects faults, as in 'leader.*flush'")
    add("--clusters", type=count, default=2, help="that run at the same time")
    add("--no-latency", action="store_true", help="do not compare with a stopped member")
    add("--quiet", type=positive, metavar="MINUTES", help="run load without faults instead")
    add("--busy", action="store_true", help="beside a program that uses all cores")
    add("--results", type=Path, default=Path("bench-results"), help="for data and logs")
    arguments = parser.parse_args()
    arguments.faults = [fault for fault in FAULTS if re.search(arguments.only, str(fault))]
    if not arguments.faults:
        parser.error(f"--only matches none of: {'; '.join(map(str, FAULTS))}")
    return arguments


async def run_faults(
    arguments: argparse.Namespace, network: PacketNetwork, work: Path
) -> list[str]:
    """The clusters of a group start together, so that no start disturbs a measurement."""
    faults: list[Fault] = arguments.faults
    results: list[Result] = []
    groups = -(-len(faults) // arguments.clusters)
    for group in (faults[first::groups] for first in range(groups)):
        beds = [Processes(network, work / str(FAULTS.index(fault))) for fault in group]
        async with AsyncExitStack() as stack:
            async with asyncio.TaskGroup() as starts:
                for bed in beds:
                    starts.create_task(stack.enter_async_context(bed.running()))
            run = partial(measure, rate=_WRITES_PER_SECOND, compare=not arguments.no_latency)
            runs = []
            for bed, fault in zip(beds, group, strict=True):
                # Random loss has no fixed limit, and real processes cannot repeat a seed.
                settled = 2 * SETTLED if fault.name == RANDOM_LOSS.name else SETTLED
                runs.append(asyncio.create_task(run(bed, fault, settled=settled)))
                # Otherwise all clusters would flush and run `status` at the same moments.
                await asyncio.sleep((2 + 1 / len(group)) / _WRITES_PER_SECOND)
            results += await asyncio.gather(*runs)
        say(f"{len(results)} of {len(faults)} faults", file=sys.stderr)
    results.sort(key=lambda result: FAULTS.index(result.fault))
    say(table(results))
    return [
        f"{result.fault} (directory {FAULTS.index(result.fault)}): {error}"
        for result in results
        for error in result.errors()
    ]


async def run_quiet(minutes: float, network: PacketNetwork, work: Path) -> list[str]:
    bed = Processes(network, work / "quiet")
    async with bed.running():
        run = QuietRun(bed, say)
        await run.run(minutes)
    say(run.table())
    return [*run.errors.values()]


async def run_all(arguments: argparse.Namespace, work: Path) -> list[str]:
    network = PacketNetwork()
    await network.open()
    async with AsyncExitStack() as stack:
        for _ in os.sched_getaffinity(0) if arguments.busy else ():
            await stack.enter_async_context(program("-c", _BUSY))
        if arguments.quiet:
            return await run_quiet(arguments.quiet, network, work)
        return await run_faults(arguments, network, work)


def main() -> int:
    arguments = parse()
    # `enter` starts the program again. With fork support, gRPC can kill a child at its start.
    os.environ.update(GRPC_ENABLE_FORK_SUPPORT="0", RAFTIFY_SECRET=generate_secret())
    if reason := enter() if os.access(TUN, os.R_OK | os.W_OK) else f"cannot open {TUN}":
        say(f"cannot run here: {reason}")
        return 2
    arguments.results.mkdir(parents=True, exist_ok=True)
    work = Path(tempfile.mkdtemp(prefix="gray-", dir=arguments.results.resolve()))
    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        errors = runner.run(run_all(arguments, work))
    for error in errors:
        say(f"FAILED: {error}")
    if errors:
        say(f"the logs of the members are in {work}")
        return 1
    shutil.rmtree(work)
    return 0


if __name__ == "__main__":
    sys.exit(main())
