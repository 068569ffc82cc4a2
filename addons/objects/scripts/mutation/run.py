"""The program of `make mutants` if the add-on is present: it tests the faults of both."""

from __future__ import annotations

import sys

from addons.objects.tests.robustness.simulation.kinds import KINDS
from scripts.mutation.run import main
from scripts.mutation.table import FRAMEWORK, Distribution

OBJECTS = Distribution("addons/objects/raftify_objects", KINDS)

if __name__ == "__main__":
    sys.exit(main([FRAMEWORK, OBJECTS]))
