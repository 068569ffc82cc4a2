"""The program of `make sim` for the kinds of the add-on."""

from __future__ import annotations

import sys

from addons.objects.tests.robustness.simulation.kinds import KINDS
from tests.robustness.simulation.__main__ import main

if __name__ == "__main__":
    sys.exit(main(sys.argv[1:], KINDS, __package__))
