"""Runs the fuzz targets of the add-on: `make fuzz-objects`."""

from __future__ import annotations

import sys
from pathlib import Path

from addons.objects.tests.robustness.fuzz.targets import TARGETS
from tests.robustness.fuzz.__main__ import main

if __name__ == "__main__":
    sys.exit(main(TARGETS, Path("build/fuzz-objects")))
