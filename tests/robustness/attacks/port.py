"""Attacks the open port of a node: `python -m tests.robustness.attacks.port --minutes 30 --seed 1`.

The program starts three nodes. The first attack occupies connections and calls for longer than all
timeouts of a node. All other attacks of tests/robustness/attacks then run against the leader or a
follower, in an order that depends on the seed, until the time is over and each has run at least
once. `--only NAME` selects attacks by a part of their name.

The program prints one line for each attack. It exits with code 1 if an attack changed the cluster,
left files behind, or exceeded the limits for memory and write times (see `Cost.faults`).
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import tempfile
import time
from pathlib import Path
from random import Random

from tests.robustness.attacks.attack_runner import Cost, attacked_cluster
from tests.robustness.attacks.invalid_requests import INVALID_REQUESTS
from tests.robustness.attacks.malformed_requests import MALFORMED_REQUESTS
from tests.robustness.attacks.resource_exhaustion import (
    LONGER_THAN_ALL_TIMEOUTS,
    RESOURCE_EXHAUSTION,
    hold_all_resources,
)
from tests.support.arguments import positive
from tests.support.attacks.target import Attack

ATTACKS = (*MALFORMED_REQUESTS, *INVALID_REQUESTS, *RESOURCE_EXHAUSTION)


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m tests.robustness.attacks.port", description=__doc__
    )
    parser.add_argument("--minutes", type=positive, default=10.0, help="without the first attack")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--only", default="", help="the name of one attack, or part of it")
    arguments = parser.parse_args()
    names = [attack.__name__ for attack in (hold_all_resources, *ATTACKS)]
    if not any(arguments.only in name for name in names):
        parser.error(f"--only {arguments.only}: no attack has this name; choose from {names}")
    return arguments


def report(text: object) -> None:
    print(text, flush=True)  # noqa: T201 - it is a program


async def attack_all(directory: Path, arguments: argparse.Namespace) -> list[Cost]:
    random, costs = Random(arguments.seed), list[Cost]()
    attacks = [a for a in ATTACKS if arguments.only in a.__name__]

    async def run(attack: Attack, *, leader: bool, hold: float = 0.0) -> None:
        attack_random = Random(random.getrandbits(64))
        costs.append(await runner.run(attack, attack_random, leader=leader, hold=hold))
        report(costs[-1])

    async with attacked_cluster(directory) as runner:
        if arguments.only in hold_all_resources.__name__:
            await run(hold_all_resources, leader=True, hold=LONGER_THAN_ALL_TIMEOUTS)
        deadline = time.monotonic() + 60 * arguments.minutes
        count = 0
        while attacks and (count < len(attacks) or time.monotonic() < deadline):
            if count % len(attacks) == 0:
                random.shuffle(attacks)
            await run(attacks[count % len(attacks)], leader=random.random() < 0.7)
            count += 1
    return costs


def main() -> int:
    arguments = parse()
    report(f"seed {arguments.seed}")
    with tempfile.TemporaryDirectory() as name:
        costs = asyncio.run(attack_all(Path(name), arguments))
    failed = [cost for cost in costs if cost.faults]
    report(f"{len(costs)} attacks, {len(failed)} failed, peak {max(c.peak_mib for c in costs)} MiB")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
