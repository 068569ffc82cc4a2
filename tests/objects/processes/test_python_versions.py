"""Other versions of Python and of pydantic, which `scripts/other_python.sh` installs."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from examples.support.children import TOP
from tests.objects.processes.cluster import MEMBERS, three_processes
from tests.objects.processes.ledger import Ledger
from tests.objects.processes.member import STABLE_LEADER

OTHER_PYTHON = TOP / "build/other-python/bin/python"
OLDEST_PYDANTIC = TOP / "build/oldest-pydantic"


@pytest.mark.real
@pytest.mark.long
@pytest.mark.timeout(180)
@pytest.mark.skipif(not OTHER_PYTHON.exists(), reason="run scripts/other_python.sh first")
async def test_members_with_other_python_versions_store_the_same_records(tmp_path: Path) -> None:
    """Since 3.12, `sum` of floats has another result."""
    async with three_processes(Ledger, tmp_path, "child") as cluster:
        cluster.pythons[1] = (str(OTHER_PYTHON),)
        for environment in cluster.environments:
            environment.update(STABLE_LEADER)
        await cluster.start(*MEMBERS)
        results = {}
        for i in (0, 1):
            await cluster.elect(i)
            version, total = await cluster.client.call(Ledger.add_tenths, i)
            results[version] = total
        assert sorted(results.values()) == [0.9999999999999999, 1.0], "use 3.11 and a later one"
        assert await cluster.agreed(Ledger.all_sums) == [*results.values()]

        await cluster.kill(*MEMBERS)
        cluster.pythons[:2] = reversed(cluster.pythons[:2])
        for environment in cluster.environments:
            environment.clear()  # this start needs an election
        await cluster.start(*MEMBERS)
        assert await cluster.agreed(Ledger.all_sums) == [*results.values()]


@pytest.mark.real
@pytest.mark.long
@pytest.mark.timeout(180)
@pytest.mark.skipif(not OLDEST_PYDANTIC.exists(), reason="run scripts/other_python.sh first")
@pytest.mark.parametrize("pydantic", ["oldest", "newest"])
def test_the_types_work_with_each_supported_pydantic(pydantic: str) -> None:
    """The newest one runs with the other Python, so one run has the syntax `class Page[T]`."""
    python, environment = str(OTHER_PYTHON), os.environ.copy()
    if pydantic == "oldest":
        python = sys.executable if sys.version_info < (3, 12) else python
        environment["PYTHONPATH"] = str(OLDEST_PYDANTIC)
    # The other environment lacks the plugins of this project's configuration.
    environment["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"
    options = ["-q", "--noconftest", "-c", os.devnull, "--rootdir", ".", "-p", "no:cacheprovider"]
    subjects = ("codec", "generics", "methods", "pydantic")
    files = [f"tests/objects/values/test_{subject}.py" for subject in subjects]
    subprocess.run([python, "-m", "pytest", *options, *files], cwd=TOP, env=environment, check=True)
