"""Measure the downtime of the writes. docs/reference/performance.md describes the method.

The events are:

  kill      the leader gets SIGKILL
  lose      the leader's machine is lost; the nodes run in network namespaces
  freeze    the leader gets SIGSTOP, so its connections stay open
  restart   all nodes are killed, and start again
  new       all nodes start with empty directories

These run only with --only:

  stop      the leader transfers the leadership and stops
  none      no fault; this is the lower limit of the method
  busy      no fault, but four other processes compute; it has one sample
"""

from __future__ import annotations

import argparse
import asyncio
import os
import sys
import time
from dataclasses import replace

from benchmarks.downtime import namespaces
from benchmarks.downtime.events import Experiment
from benchmarks.downtime.report import Report
from benchmarks.driver import RESULTS, InvalidRun, Program
from benchmarks.peers import machine
from benchmarks.peers.comparison import absolute
from benchmarks.systems import catalog
from benchmarks.systems.catalog import ETCD, HASHICORP, PYTHON, System, Unavailable, variant
from examples.support.children import TOP, ChildFailed
from raftify.settings.tls import generate_secret

_EVENTS = ["kill", "lose", "freeze", "restart", "new"]
_OTHER_EVENTS = ["stop", "none", "busy"]
_NODE = "benchmarks.downtime.node"
_ETCD_CLIENT = (*PYTHON, "benchmarks.downtime.etcd_client")
_SHORT = "short-timers"
_SYSTEMS = {
    "raftify": [System("raftify", Program((*PYTHON, _NODE)), client=(*PYTHON, _NODE))],
    "etcd": [
        replace(ETCD, client=_ETCD_CLIENT),
        variant(ETCD, _SHORT, client=(*_ETCD_CLIENT, _SHORT)),
    ],
    "hashicorp": [HASHICORP, variant(HASHICORP, _SHORT)],
}
#: Seconds for each measurement of the machine's speed.
_SPEED_SECONDS = 1


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog=f"python -m {__package__}",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add(
        "--only",
        nargs="+",
        choices=_EVENTS + _OTHER_EVENTS,
        default=_EVENTS,
        help="only these events",
    )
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
    add("--publish", action="store_true", help="write the results into the pages")
    arguments = parser.parse_args()
    if arguments.checkout and not (arguments.checkout / "raftify" / "__init__.py").exists():
        parser.error(f"--checkout: {arguments.checkout} does not contain the package raftify")
    return arguments


def prepare(arguments: argparse.Namespace, objections: list[str]) -> list[System]:
    """Build the programs of the selected systems. Omit those that cannot run here."""
    systems = []
    for system in [system for name in arguments.systems for system in _SYSTEMS[name]]:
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


def possible_events(events: list[str], objections: list[str]) -> list[str]:
    """Return the events that can run on this machine."""
    if "lose" in events and (reason := asyncio.run(namespaces.why_unavailable())):
        objections.append(f'skipped the event "lose": {reason}')
        print(objections[-1], flush=True)
        return [event for event in events if event != "lose"]
    return events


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
    report = Report(settings)
    objections = report.objections
    selection = arguments.only, arguments.systems, arguments.nodes
    if selection != (_EVENTS, list(_SYSTEMS), 3) or arguments.checkout or arguments.secret:
        objections.append("the pages need the default events, systems and nodes")
    systems = prepare(arguments, objections)
    events = possible_events(arguments.only, objections)
    if arguments.publish:
        report.exit_on_objections()
    exit_code = 0
    with machine.observe_machine(settings, _SPEED_SECONDS):
        for event in events:
            for system in systems:
                try:
                    asyncio.run(Experiment(system, arguments, report.samples).measure(event))
                except (ChildFailed, InvalidRun) as error:
                    objections.append(f'the event "{event}" of {system.title} failed: {error}')
                    exit_code = 1
    objections += machine.objections(settings)
    path = arguments.results / time.strftime("downtime-%Y%m%d-%H%M%S.json")
    report.save(path)
    report.draw(arguments.results)
    print("", report.details(), f"wrote {path}", sep="\n\n")
    for objection in objections:
        print(f"do not publish: {objection}")
    if arguments.publish:
        report.publish()
    return exit_code


if __name__ == "__main__":
    sys.exit(main())
