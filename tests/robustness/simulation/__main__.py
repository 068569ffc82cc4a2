"""The program of `make sim`.

Its first argument is the kind of run. The others are those of `raftify.testing.fault_injection`.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence

from raftify.testing import fault_injection
from tests.robustness.simulation.kinds import KINDS, load_run


def main(
    arguments: Sequence[str], kinds: Mapping[str, str] = KINDS, package: str = __package__
) -> int:
    """Execute fault runs; return the exit status. `package` is the name of the program."""
    if not arguments or arguments[0] not in kinds:
        sys.exit(f"the kind of run must be one of: {', '.join(kinds)}")
    kind, *options = arguments
    program = f"python -m {package} {kind}"
    return fault_injection.main(options, run=load_run(kinds[kind]), program=program)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
