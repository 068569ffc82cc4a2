"""Members with the oldest and the newest Python. `make check-tests-objects` installs both."""

from __future__ import annotations

from pathlib import Path

import pytest

from addons.objects.tests.server.cluster import MEMBERS, three_processes
from addons.objects.tests.server.ledger import Ledger
from addons.objects.tests.server.member import STABLE_LEADER
from examples.support.children import TOP

OLDEST_PYTHON = TOP / "build/objects/oldest/bin/python"
NEWEST_PYTHON = TOP / "build/objects/newest/bin/python"


@pytest.mark.real
@pytest.mark.release
@pytest.mark.timeout(180)
async def test_members_with_other_python_versions_store_the_same_records(tmp_path: Path) -> None:
    """Since 3.12, `sum` of floats has another result."""
    async with three_processes(Ledger, tmp_path, "child") as cluster:
        cluster.pythons[0] = (str(OLDEST_PYTHON),)
        cluster.pythons[1] = (str(NEWEST_PYTHON),)
        for environment in cluster.environments:
            environment.update(STABLE_LEADER)
        await cluster.start(*MEMBERS)
        results = {}
        for i in (0, 1):
            await cluster.elect(i)
            version, total = await cluster.client.call(Ledger.add_tenths, i)
            results[version] = total
        assert sorted(results.values()) == [0.9999999999999999, 1.0]
        assert await cluster.agreed(Ledger.all_sums) == [*results.values()]

        await cluster.kill(*MEMBERS)
        cluster.pythons[:2] = reversed(cluster.pythons[:2])
        for environment in cluster.environments:
            environment.clear()  # this start needs an election
        await cluster.start(*MEMBERS)
        assert await cluster.agreed(Ledger.all_sums) == [*results.values()]
