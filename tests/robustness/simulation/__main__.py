"""The program of `make sim`. Its arguments are those of `raftify.testing.fault_injection`."""

from __future__ import annotations

import sys
from collections.abc import Sequence

from raftify.testing import fault_injection
from tests.robustness.simulation.full_run import run_seed


def main(arguments: Sequence[str] | None = None) -> int:
    """Execute full runs; return the exit status."""
    return fault_injection.main(
        arguments, run=run_seed, program="python -m tests.robustness.simulation"
    )


if __name__ == "__main__":
    sys.exit(main())
