"""The long load test of the framework, with a `State` class that has timers and watches.

It also fails if a watch misses or repeats a change, or if the timers do not run once each.
"""

from __future__ import annotations

import sys

from addons.objects.tests.robustness.load.workloads import Objects
from tests.robustness.load.__main__ import main

if __name__ == "__main__":
    sys.exit(main(Objects(), __package__))
