"""Random histories of releases keep the data of a model of plain dicts; see `model_site.py`."""

from __future__ import annotations

from collections import Counter

from addons.objects.tests.upgrades.model_site import run_history


def test_random_histories_of_releases_keep_the_data() -> None:
    counts = sum(map(run_history, range(3)), Counter[str]())
    for case in ("rollback", "2 migrations", "taken by the active release", "restored"):
        assert counts[case], case
