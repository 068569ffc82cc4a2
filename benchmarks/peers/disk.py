"""Add a delay to the flushes of a program, and measure the time of a flush."""

from __future__ import annotations

import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from benchmarks.systems.catalog import Unavailable

_SOURCE = Path(__file__).with_name("slow_disk.c")
_MEASURE = """
import os, statistics, sys, tempfile, timeit
with tempfile.TemporaryFile(dir=sys.argv[1]) as file:
    def flush(): os.pwrite(file.fileno(), bytes(4096), 0), os.fsync(file.fileno())
    print(1000 * statistics.median(timeit.repeat(flush, number=1, repeat=200)))
"""


def slow_disk(directory: Path, microseconds: int) -> list[str]:
    """Return the prefix for a command with slower flushes. Build the program in `directory`.

    Raises:
        Unavailable: the compiler is missing, or the kernel lacks a feature.
    """
    if sys.platform != "linux" or shutil.which("cc") is None:
        raise Unavailable("the delay of flushes needs Linux and the compiler cc")
    directory.mkdir(parents=True, exist_ok=True)
    executable = str(directory / _SOURCE.stem)
    prefix = [executable, str(microseconds)]
    for command in (["cc", "-O2", "-pthread", "-o", executable, str(_SOURCE)], [*prefix, "true"]):
        result = subprocess.run(command, capture_output=True, text=True, check=False)
        if result.returncode:
            raise Unavailable(f"the delay of flushes does not work here: {result.stderr.strip()}")
    return prefix


def flush_ms(directory: Path, prefix: Sequence[str]) -> float:
    """Return the median time to overwrite and flush one page in `directory`."""
    return float(subprocess.check_output([*prefix, sys.executable, "-c", _MEASURE, directory]))
