"""Short runs of the add-on's benchmarks."""

from __future__ import annotations

from pathlib import Path

import pytest

from addons.objects.benchmarks.peers.report import CLIENT_READ, IMPORT, PAGES
from benchmarks.peers.report import CLIENT_WRITE
from tests.examples.test_benchmark import count_samples
from tests.support.programs import names_in, needs_proc, processes_of, program


@pytest.mark.real
@pytest.mark.timeout(120)
@needs_proc
async def test_the_comparison_skips_missing_peers(tmp_path: Path) -> None:
    counts = await count_samples(tmp_path, "addons.objects.benchmarks.peers")
    assert counts == {CLIENT_WRITE: 2, CLIENT_READ: 2, IMPORT: 2, PAGES: 2}


@pytest.mark.real
@pytest.mark.timeout(120)
@needs_proc
async def test_the_pause_of_an_upgrade_is_measured(tmp_path: Path) -> None:
    arguments = ("--records", "200", "--dir", str(tmp_path))
    async with program("-m", "addons.objects.benchmarks.upgrades", *arguments) as bench:
        output, _ = await bench.communicate()
    assert bench.returncode == 0, output.decode()
    assert b"200 records: writes paused" in output
    assert names_in(tmp_path) == []
    assert processes_of(tmp_path) == []
