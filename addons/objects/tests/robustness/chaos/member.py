"""The process of one member of `Records`. `store_member.py` has its commands and arguments."""

from __future__ import annotations

import sys
from functools import partial

from addons.objects.tests.robustness.chaos.stores import Records, open_objects
from tests.robustness.chaos.store_member import main

if __name__ == "__main__":
    sys.exit(main(partial(open_objects, Records)))
