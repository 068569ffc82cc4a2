"""The program of `make soak`: runs all long checks in parts, and publishes their results.

It skips the parts that have passed with the same code, so the same command resumes a run. An
interrupt loses only the running part. The results are in docs/internals/evidence/results.json and
on the page docs/explanation/guarantees.md: commit both. The logs are in build/soak.

The exit code is 0 if all selected parts have passed, 1 if one has failed, and 3 if some are open.
"""

from __future__ import annotations

import argparse
import fcntl
import math
import signal
import sys
from collections.abc import Sequence
from pathlib import Path

from scripts.soak import results
from scripts.soak.parts import PARTS, Part
from scripts.soak.runner import LOGS, Refused, Soak


def parse(arguments: Sequence[str] | None, parts: Sequence[Part]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        "python -m scripts.soak",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("names", nargs="*", metavar="PART", help="a part or a group; by default, all parts")
    add("--list", action="store_true", help="only show the state of the parts")
    add("--page", action="store_true", help="only write the stored results to the page")
    add("--again", action="store_true", help="also run the parts that have passed")
    add("--minutes", type=float, default=math.inf, help="start no part that would end later")
    given = parser.parse_args(arguments)
    if unknown := set(given.names) - {name for p in parts for name in (p.name, p.group)}:
        parser.error(f"unknown parts: {', '.join(sorted(unknown))}; see --list")
    given.parts = [p for p in parts if not given.names or {p.name, p.group} & set(given.names)]
    return given


def run(root: Path, parts: Sequence[Part], given: argparse.Namespace) -> None:
    (root / LOGS).mkdir(parents=True, exist_ok=True)
    with (root / LOGS / "lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise Refused("another run uses this checkout") from None
        soak = Soak(root, parts)
        results.store(root, parts, soak.results)
        if not given.page:
            soak.run(given.parts, minutes=given.minutes, again=given.again)


def show(soak: Soak, parts: Sequence[Part]) -> int:
    """Print the states, and return the exit code."""
    states = {part: soak.state(part) for part in parts}
    for part, state in states.items():
        result = soak.results.get(part.name)
        details = f"{result.commit} {result.summary}" if result else part.command
        print(f"{part.name:22} {soak.minutes(part):3.0f} min  {state:10} {details}")
    remaining = [soak.minutes(part) for part, state in states.items() if state != "passed"]
    print(f"{len(remaining)} of {len(parts)} parts are open: about {sum(remaining):.0f} minutes")
    return 1 if "failed" in states.values() else 3 if remaining else 0


def main(root: Path, parts: Sequence[Part], arguments: Sequence[str] | None = None) -> int:
    given = parse(arguments, parts)
    try:
        if not given.list:
            run(root, parts, given)
    except Refused as error:
        print(f"soak: {error}", file=sys.stderr)
        return 2
    except KeyboardInterrupt:
        print("soak: interrupted; the same command continues", file=sys.stderr)
        return 130
    if given.page:
        return 0
    code = show(Soak(root, parts), given.parts)
    return 0 if given.list else code


def handle_signals() -> None:
    """End the running part after a stop signal. It has another session, so it gets none itself."""
    stops = [signal.SIGINT, signal.SIGTERM]
    if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:  # as under nohup
        stops.append(signal.SIGHUP)
    for number in stops:
        signal.signal(number, signal.default_int_handler)


if __name__ == "__main__":
    handle_signals()
    sys.exit(main(Path(__file__).resolve().parents[2], PARTS))
