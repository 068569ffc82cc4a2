"""The process that `CrashCases` kills while it writes to a store.

    python -m raftify.testing.suites.crash_writer '{"directory": ..., ...}'

The argument has the keys `suite` (the test class, which opens the store), `directory`, `first_seed`
and `pause_before`. The process calls `take_step` with one seed after the other and prints each seed
when its step is completed. Before the seed `pause_before` it stops and waits to be killed. If that
is null, it continues until then.
"""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path

from raftify.concurrency.subprocesses import load_class
from raftify.testing.suites.log_cases import Cases
from raftify.testing.suites.storage_data import take_step


def main(argument: str) -> None:
    """Write to the store until the process is killed."""
    arguments = json.loads(argument)
    suite: type[Cases] = load_class(arguments["suite"])
    storage = suite().open(Path(arguments["directory"]))
    seed = arguments["first_seed"]
    while arguments["pause_before"] is None or seed < arguments["pause_before"]:
        take_step(storage, seed)
        os.write(1, b"%d\n" % seed)
        seed += 1
    os.write(1, b"waiting\n")
    sys.stdin.read()


if __name__ == "__main__":
    main(sys.argv[1])
