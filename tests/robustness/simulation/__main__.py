"""The program of `make sim`.

Its first argument is the kind of run. The others are those of `raftify.testing.fault_injection`.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence

from raftify.testing import fault_injection
from tests.robustness.simulation.kinds import KINDS, load_run


def main(arguments: Sequence[str]) -> int:
    """Execute fault runs; return the exit status."""
    if not arguments or arguments[0] not in KINDS:
        sys.exit(f"the kind of run must be one of: {', '.join(KINDS)}")
    kind, *options = arguments
    program = f"python -m {__package__} {kind}"
    return fault_injection.main(options, run=load_run(kind), program=program)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
