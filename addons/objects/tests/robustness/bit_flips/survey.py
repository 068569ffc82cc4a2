"""Flips single bits in the files of one member of three, and counts the results.

The exit code is 1 if a flip in a stopped member gives wrong data or ends the process, or if a flip
in a running member gives wrong data that the next scan of the records does not find.
"""

from __future__ import annotations

import argparse
import asyncio
import shutil
import sys
from collections import Counter
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

from addons.objects.tests.robustness.bit_flips.cluster import open_cluster
from addons.objects.tests.robustness.bit_flips.files import judge_all
from addons.objects.tests.robustness.bit_flips.flips import Flip, Result, choose_flips

Results = list[tuple[Flip, Result]]

_FAILURES = {
    "stopped": (Result.WRONG, Result.WRONG_UNTIL_SCAN, Result.CRASHED),
    "running": (Result.WRONG,),
    "real": (Result.WRONG, Result.CRASHED),
}


async def survey(
    directory: Path, seed: int, *, stopped: int, running: int, real: int
) -> dict[str, Results]:
    """Return the results of the given numbers of flips, by the names of these arguments."""
    random = Random(seed)
    results: dict[str, Results] = {"real": []}
    async with open_cluster(directory, random) as cluster:
        data = cluster.victim.data
        original = Path(shutil.copytree(data, directory / "original"))
        for number in range(real):
            flip = [*islice(choose_flips(data, random), 2)][number % 2]
            results["real"].append((flip, await cluster.judge(flip)))
            if results["real"][-1][1] is Result.WRONG:
                return results  # the next flips would be judged in a damaged cluster
    flips = choose_flips(original, random)
    results["stopped"] = [*judge_all(original, islice(flips, stopped), is_running=False)]
    flips = (flip for flip in flips if flip.file.name != "CLEAN")  # the start deletes this file
    results["running"] = [*judge_all(original, islice(flips, running), is_running=True)]
    return results


def failures(results: dict[str, Results]) -> list[str]:
    return [
        f"{name}: {flip}: {result.value}"
        for name, judged in results.items()
        for flip, result in judged
        if result in _FAILURES[name]
    ]


def _describe(name: str, judged: Results) -> Iterator[str]:
    totals = Counter(result.value for _, result in judged)
    yield f"{name}: {len(judged)} flips: {', '.join(f'{n} {text}' for text, n in totals.items())}"
    rows = Counter((flip.kind, result.value) for flip, result in judged)
    for (kind, text), number in sorted(rows.items()):
        yield f"  {kind:24}{number:5}  {text}"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("--stopped", type=int, default=2000, help="flips before the files are opened")
    add("--running", type=int, default=1000, help="flips after the files are opened")
    add("--real", type=int, default=30, help="flips in a stopped member, with three processes")
    add("--seed", type=int, default=1)
    options = vars(parser.parse_args())
    with TemporaryDirectory() as directory:
        results = asyncio.run(survey(Path(directory), **options))
    lines = [line for name, judged in results.items() for line in _describe(name, judged)]
    failed = failures(results)
    print(*lines, f"failed: {len(failed)}", *failed, sep="\n")  # noqa: T201 - it is a program
    return bool(failed)


if __name__ == "__main__":
    sys.exit(main())
