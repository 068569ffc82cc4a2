"""Tests log storage with crashes and disk errors: `python -m tests.storage.soak`.

For each seed, the program kills a process at system calls, simulates power failures at page writes,
damages files in all supported ways, and runs a simulated disk with all faults. Each part runs in
its own process, so that a crash inside LMDB is also counted as a failure. The program prints one
line for each seed and exits with code 1 if one failed.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator

from tests.storage.damage import KINDS
from tests.support.arguments import count, natural

#: Number of damaged logs of each kind for one seed.
_DAMAGED_LOGS = 20
_TIMEOUT = 600


def commands(directory: str, seed: int) -> Iterator[list[str]]:
    """Yield the test programs for one seed, with their arguments."""
    for program in ("kill_points", "page_images"):
        yield [f"tests.storage.{program}", f"{directory}/{program}", str(seed), str(seed + 1)]
    for kind in KINDS:
        first = seed * _DAMAGED_LOGS
        where = f"{directory}/{kind.replace(' ', '_')}"
        yield ["tests.storage.damage", where, kind, str(first), str(first + _DAMAGED_LOGS)]
    yield ["tests.testing.simulation.disk_lives", str(seed * 20), str(seed * 20 + 20)]


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.storage.soak", description=__doc__)
    parser.add_argument("--seeds", type=count, default=20, help="how many")
    parser.add_argument("--first", type=natural, default=0, help="the first seed")
    arguments = parser.parse_args()
    failed = []
    for seed in range(arguments.first, arguments.first + arguments.seeds):
        start = time.monotonic()
        with tempfile.TemporaryDirectory() as directory:
            for command in commands(directory, seed):
                result = subprocess.run(
                    [sys.executable, "-m", *command],
                    capture_output=True,
                    text=True,
                    timeout=_TIMEOUT,
                    check=False,
                )
                if result.returncode:
                    failed.append(seed)
                    print(f"python -m {' '.join(command)} ended with {result.returncode}:")  # noqa: T201 - it is a program
                    print(result.stdout + result.stderr, flush=True)  # noqa: T201 - it is a program
        status = "FAILED" if seed in failed else "ok"
        print(f"seed {seed}: {status} in {time.monotonic() - start:.1f} s", flush=True)  # noqa: T201 - it is a program
    print(f"failed: {sorted(set(failed)) or 'none'}")  # noqa: T201 - it is a program
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
