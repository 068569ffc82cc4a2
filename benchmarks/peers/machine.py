"""Check whether the machine and the interpreter give figures that can be published.

A virtual machine shares its cores with others. On a busy host, a call can take three times as long,
and the ratio of two systems changes, too. So each run of a benchmark measures the speed of a fixed
Python loop before and after its work. It also reads the steal time: the time in which a core was
ready to run, but the host did not run it. Only Linux reports that time.
"""

from __future__ import annotations

import os
import platform
import statistics
import sys
import sysconfig
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from time import perf_counter
from typing import Any

#: Names of settings. A speed is in millions of iterations of a loop per second.
SPEED_BEFORE = "speed before"
SPEED_AFTER = "speed after"
STEAL = "% steal time"
BUILD = "build"
#: The values of `BUILD`. An optimized CPython was built with profile-guided optimization (PGO).
OPTIMIZED = "optimized"
UNOPTIMIZED = "not optimized"
UNKNOWN = "optimization unknown"

#: Percent of the time of all cores.
MAX_STEAL = 5.0
#: The highest ratio of the speeds before and after. On a shared host, they differ by up to 1.4.
MAX_SPEED_RATIO = 1.5

_STAT = Path("/proc/stat")
_ITERATIONS = 100_000


def interpreter_build() -> str:
    """Return whether this CPython was built with profile-guided optimization."""
    arguments = sysconfig.get_config_var("CONFIG_ARGS")
    if sysconfig.get_config_var("Py_DEBUG"):
        return UNOPTIMIZED
    if arguments is None:  # Windows
        return UNKNOWN
    if "--enable-optimizations" in arguments:
        return OPTIMIZED
    # Debian and Ubuntu optimize the program, but ship the settings of their shared library.
    if "deb_system" in sysconfig.get_scheme_names():
        return OPTIMIZED
    # Another distribution may do the same.
    return UNKNOWN if sys.base_prefix == "/usr" else UNOPTIMIZED


def describe_machine() -> dict[str, Any]:
    return {
        "cores": os.cpu_count(),
        "system": f"{platform.system()} {platform.machine()}",
        "python": platform.python_version(),
        BUILD: interpreter_build(),
    }


def measure_speeds(seconds: float) -> list[float]:
    """Repeat a short loop for `seconds`, at least once. Return the speed of each repetition."""
    speeds: list[float] = []
    end = perf_counter() + seconds
    while not speeds or perf_counter() < end:
        start = perf_counter()
        total = 0
        for number in range(_ITERATIONS):
            total += number
        speeds.append(_ITERATIONS / (perf_counter() - start) / 1e6)
    return speeds


def _read_ticks() -> tuple[int, int]:
    """Return the steal time and the whole time of all cores, or zeros without /proc."""
    if not _STAT.exists():
        return 0, 0
    # The columns are user, nice, system, idle, iowait, irq, softirq and steal. The next ones are
    # parts of the first two.
    ticks = [int(column) for column in _STAT.read_text(encoding="ascii").split()[1:9]]
    return ticks[-1], sum(ticks)


@contextmanager
def observe_machine(settings: dict[str, Any], seconds: float) -> Iterator[None]:
    """Add the speeds and the steal time of the block to `settings`. A speed takes `seconds`."""
    before = measure_speeds(seconds)
    stolen_before, total_before = _read_ticks()
    yield
    stolen, total = _read_ticks()
    after = measure_speeds(seconds)
    settings[SPEED_BEFORE] = round(statistics.harmonic_mean(before), 1)
    settings[SPEED_AFTER] = round(statistics.harmonic_mean(after), 1)
    if total > total_before:
        settings[STEAL] = round(100 * (stolen - stolen_before) / (total - total_before), 1)


def objections(settings: Mapping[str, Any]) -> list[str]:
    """Return the reasons against publishing a run with these settings."""
    found = []
    if settings[BUILD] == UNOPTIMIZED:
        found.append(
            "this CPython was built without optimizations: use that of Debian or conda-forge"
        )
    if settings.get(STEAL, 0) > MAX_STEAL:
        found.append(
            f"the host has taken {settings[STEAL]} % of the time, and the limit is "
            f"{MAX_STEAL:g} %: measure again when it is quiet"
        )
    speeds = settings[SPEED_BEFORE], settings[SPEED_AFTER]
    if max(speeds) > MAX_SPEED_RATIO * min(speeds):
        found.append(
            f"the speed of the machine has changed from {speeds[0]} to {speeds[1]}, and the limit "
            f"is a factor of {MAX_SPEED_RATIO}: measure again when it is quiet"
        )
    return found
