"""Chaos tests: real processes with real faults. Run `make chaos`.

The program starts clusters of three and five nodes. Each node is a process with LMDB and gRPC.
Clients write and read continuously while one fault follows the other. Last, a cluster
gets power cuts and flipped bits, which need root and /dev/fuse. With `--sqlite`, the state is in a
`SqliteStateMachine`. See docs/internals/testing.md.

The exit code is 1 if the test has failed, and 2 if this system cannot run it.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import random
import shutil
import sys
import tempfile
from functools import partial
from pathlib import Path

from raftify.concurrency.tasks import new_event_loop
from tests.robustness.chaos.faults import FAULTS
from tests.robustness.chaos.namespaces import NamespaceNetwork, enter
from tests.robustness.chaos.power.cluster import missing_requirement
from tests.robustness.chaos.power.faults import power_faults
from tests.robustness.chaos.power.runner import PowerRun
from tests.robustness.chaos.report import as_json, as_text
from tests.robustness.chaos.runner import ChaosRun, Findings, select
from tests.robustness.chaos.volumes import Directory, best_volume
from tests.support.arguments import count, natural
from tests.support.network.interface import Network
from tests.support.network.proxy import ProxyNetwork

#: Set after the program has restarted itself with GRPC_ENABLE_FORK_SUPPORT=0.
_RESTARTED = "RAFTIFY_CHAOS_RESTARTED"


def size(text: str) -> int:
    """Parse the size of a cluster, which must be able to lose a node."""
    number = count(text)
    if number < 3:
        raise argparse.ArgumentTypeError(f"a cluster must have at least 3 nodes, not {number}")
    return number


say = partial(print, flush=True)


async def run_faults(
    arguments: argparse.Namespace, work: Path, *, namespaces: bool
) -> list[Findings]:
    """Run the test for each cluster size, and stop after the first failure."""
    results: list[Findings] = []
    kills = -(-arguments.cycles // len(arguments.sizes))
    volume = await best_volume(work) if namespaces else Directory
    for size in arguments.sizes:
        network: Network = NamespaceNetwork() if namespaces else ProxyNetwork()
        directory = work / f"{size}-nodes"
        directory.mkdir()
        say(f"{size} nodes; {network.kind}; {volume.kind}")
        run = ChaosRun(size, network, volume, directory, seed=arguments.seed, say=say)
        run.in_sqlite = arguments.sqlite
        results.append(await run.run(kills, arguments.only))
        if results[-1].wrong:
            break
    return results


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(f"python -m {__package__}", description=__doc__)
    parser.add_argument(
        "--cycles", type=count, default=500, help="number of kills; 10 for a short run"
    )
    parser.add_argument("--sizes", type=size, nargs="+", default=[3, 5], help="cluster sizes")
    parser.add_argument(
        "--power-rounds",
        type=natural,
        default=1,
        help="how often each power cut and flipped bits occur, with the first size",
    )
    parser.add_argument("--sqlite", action="store_true", help="keep the state in SQLite")
    parser.add_argument("--network", choices=["auto", "namespaces", "proxy"], default="auto")
    parser.add_argument("--only", default="", help="comma-separated parts of fault names")
    parser.add_argument(
        "--seed", type=int, help="determines the order of the faults; default: random"
    )
    parser.add_argument("--results", type=Path, default=Path("bench-results"))
    arguments = parser.parse_args()
    power_names = list(power_faults(in_sqlite=arguments.sqlite))
    names = [*FAULTS, *(power_names if arguments.power_rounds else ())]
    for part in arguments.only.split(","):
        if not select(names, part):
            parser.error(f"--only: no fault name contains {part!r}; choose from {names}")
    if not select(power_names, arguments.only):
        arguments.power_rounds = 0
    return arguments


async def run_all(arguments: argparse.Namespace, work: Path, *, namespaces: bool) -> list[Findings]:
    """Run the selected faults. If they find no error, run the power cuts."""
    results = []
    if select(FAULTS, arguments.only):
        results = await run_faults(arguments, work, namespaces=namespaces)
    if arguments.power_rounds and not any(each.wrong for each in results):
        size, directory = arguments.sizes[0], work / "power"
        directory.mkdir()
        say(f"{size} nodes; power cuts and flipped bits")
        run = PowerRun(size, directory, seed=arguments.seed, say=say)
        run.in_sqlite = arguments.sqlite
        results.append(await run.run(arguments.power_rounds, arguments.only))
    return results


def main() -> int:
    arguments = parse()
    if _RESTARTED not in os.environ:
        # gRPC reads this variable when it is loaded, which has already happened. With fork support,
        # it logs an error for each child process, and sometimes kills the process at its start.
        os.environ.update({_RESTARTED: "1", "GRPC_ENABLE_FORK_SUPPORT": "0"})
        os.execv(sys.executable, [sys.executable, "-m", __package__, *sys.argv[1:]])
    namespaces = False
    if arguments.network != "proxy":
        reason = enter()
        namespaces = not reason
        if reason:
            print(f"no network namespaces: {reason}", flush=True)  # noqa: T201 - a program
            if arguments.network == "namespaces":
                return 2
    if arguments.power_rounds:
        reason = missing_requirement() if namespaces else "they need network and mount namespaces"
        if reason:
            print(f"cannot test power cuts: {reason}. --power-rounds 0 omits them")  # noqa: T201 - a program
            return 2
    if arguments.seed is None:
        arguments.seed = random.SystemRandom().randrange(1 << 32)
    results: Path = arguments.results.resolve()
    results.mkdir(parents=True, exist_ok=True)
    # Not in the system's temporary directory, which may be an in-memory file system.
    work = Path(tempfile.mkdtemp(prefix="chaos-", dir=results))
    print(f"seed {arguments.seed}; working directory {work}", flush=True)  # noqa: T201 - a program
    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        findings = runner.run(run_all(arguments, work, namespaces=namespaces))
    text = as_text(findings)
    (results / "chaos.txt").write_text(text + "\n")
    (results / "chaos.json").write_text(json.dumps(as_json(findings), indent=1) + "\n")
    print(f"\n{text}")  # noqa: T201 - a program
    if any(f.wrong for f in findings):
        print(f"the logs of the nodes are in {work}")  # noqa: T201 - a program
        return 1
    shutil.rmtree(work)
    return 0


if __name__ == "__main__":
    sys.exit(main())
