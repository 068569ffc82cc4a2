"""The kinds of fault runs of the add-on, as in `make sim KIND=...`."""

from __future__ import annotations

#: The module of each kind.
KINDS = {
    "objects": "addons.objects.tests.robustness.simulation.cluster_run",
    "releases": "addons.objects.tests.robustness.simulation.release_run",
}
