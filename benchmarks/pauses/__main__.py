"""Measure the pauses of the writes. docs/explanation/performance.md describes the method.

The events are:

  kill      the leader gets SIGKILL
  stop      the leader stops as planned
  freeze    the leader gets SIGSTOP
  none      no fault
  restart   all nodes are killed, and start again
  new       all nodes start with empty directories
  busy      four other processes compute; it has one sample, and runs only with --only
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import sys
import time
from collections.abc import Sequence
from dataclasses import asdict, replace
from statistics import median

from benchmarks.driver import RESULTS, InvalidRun, Program
from benchmarks.pauses.events import Experiment, Sample
from benchmarks.peers import machine
from benchmarks.peers.comparison import absolute
from benchmarks.systems import catalog
from benchmarks.systems.catalog import PYTHON, System, Unavailable
from examples.support.children import TOP, ChildFailed
from raftify.config.secret import generate_secret

_EVENTS = ["kill", "stop", "freeze", "none", "restart", "new"]
_NODE = "benchmarks.pauses.node"
_SYSTEMS = {
    "raftify": System("raftify", Program((*PYTHON, _NODE)), client=(*PYTHON, _NODE)),
    "etcd": replace(catalog.ETCD, client=(*PYTHON, "benchmarks.pauses.etcd_client")),
    "hashicorp": catalog.LIBRARIES["hashicorp"],
}
#: The table counts the pauses that are longer.
_LONG_MS = 300
#: Seconds for each measurement of the machine's speed.
_SPEED_SECONDS = 1


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog=f"python -m {__package__}",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("--only", nargs="+", choices=[*_EVENTS, "busy"], default=_EVENTS, help="only these events")
    add("--systems", nargs="+", choices=list(_SYSTEMS), default=list(_SYSTEMS), help="default: all")
    add("--checkout", type=absolute, metavar="DIR", help="also measure DIR/raftify")
    add("--samples", type=int, default=7, help="for each event (default: %(default)s)")
    add("--nodes", type=int, choices=[3, 5], default=3, help="default: %(default)s")
    add("--secret", action="store_true", help="give raftify a secret, so that it uses TLS")
    add("--busy-seconds", type=float, default=600, help="default: %(default)s")
    add(
        "--build-dir", type=absolute, default=TOP / "build" / "peers", metavar="DIR",
        help="for the built programs; delete one to build it again (default: build/peers)",
    )  # fmt: skip
    add(
        "--results", type=absolute, default=RESULTS, metavar="DIR",
        help="for the results and the data of the nodes (default: bench-results)",
    )  # fmt: skip
    arguments = parser.parse_args()
    if arguments.checkout and not (arguments.checkout / "raftify" / "__init__.py").exists():
        parser.error(f"--checkout: {arguments.checkout} does not contain the package raftify")
    return arguments


def prepare(arguments: argparse.Namespace, objections: list[str]) -> list[System]:
    """Build the programs of the selected systems. Omit those that cannot run here."""
    systems = []
    for name in arguments.systems:
        system = _SYSTEMS[name]
        try:
            program = catalog.program_of(system, arguments.build_dir)
        except Unavailable as error:
            objections.append(f"skipped {system.title}: {error}")
            print(objections[-1], flush=True)
        else:
            systems.append(replace(system, program=program))
    if arguments.checkout:
        command = catalog.command_with_checkout(arguments.checkout, _NODE)
        title = f"raftify in {arguments.checkout.name}"
        systems.append(System(title, Program(command), client=command))
    return systems


def table(samples: Sequence[Sample]) -> str:
    """Return one line for each event, writer and system. The last three columns are totals."""
    rows: dict[tuple[str, str, str], list[Sample]] = {}
    for sample in samples:
        rows.setdefault((sample.event, sample.writer, sample.system), []).append(sample)
    titles = ["Event", "Writer", "System", "Samples", "Median, ms", "Maximum, ms"]
    titles += [f"Above {_LONG_MS} ms", "Failed calls", "New terms"]
    lines = [titles, ["---"] * 3 + ["---:"] * 6]
    for names, row in rows.items():
        pauses = [sample.ms for sample in row]
        failed = [len(sample.errors) for sample in row if sample.errors is not None]
        cells = [
            str(len(row)),
            f"{median(pauses):,.0f}",
            f"{max(pauses):,.0f}",
            str(sum(pause > _LONG_MS for pause in pauses)),
            str(sum(failed)) if failed else "",
            str(sum(sample.new_terms for sample in row)),
        ]
        lines.append([*names, *cells])
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def main() -> int:
    arguments = parse()
    arguments.results.mkdir(parents=True, exist_ok=True)
    # The nodes and the client inherit these variables.
    os.environ.pop("RAFTIFY_SECRET", None)
    os.environ.pop("RAFTIFY_SECRET_FILE", None)
    if arguments.secret:
        os.environ["RAFTIFY_SECRET"] = generate_secret()
    settings = machine.describe_machine() | {"nodes": arguments.nodes, "secret": arguments.secret}
    if "busy" in arguments.only:
        settings["busy seconds"] = arguments.busy_seconds
    samples: list[Sample] = []
    objections: list[str] = []
    systems = prepare(arguments, objections)
    exit_code = 0
    with machine.observe_machine(settings, _SPEED_SECONDS):
        for event in arguments.only:
            for system in systems:
                try:
                    asyncio.run(Experiment(system, arguments, samples).measure(event))
                except (ChildFailed, InvalidRun) as error:
                    objections.append(f'the event "{event}" of {system.title} failed: {error}')
                    exit_code = 1
    objections += machine.objections(settings)
    saved = {"settings": settings, "samples": list(map(asdict, samples)), "objections": objections}
    path = arguments.results / time.strftime("pauses-%Y%m%d-%H%M%S.json")
    path.write_text(json.dumps(saved, indent=1) + "\n", encoding="utf-8")
    print("", table(samples), f"wrote {path}", sep="\n\n")
    for objection in objections:
        print(f"do not publish: {objection}")
    return exit_code


if __name__ == "__main__":
    sys.exit(main())
