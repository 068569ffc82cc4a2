"""A short run of the benchmark of all features."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.programs import names_in, needs_proc, processes_of, program

pytestmark = pytest.mark.slow


@pytest.mark.real
@pytest.mark.timeout(120)
@needs_proc
async def test_a_row_has_its_floor_and_skips_a_checkout_that_lacks_it(tmp_path: Path) -> None:
    package = tmp_path / "other" / "raftify"
    package.mkdir(parents=True)
    (package / "__init__.py").touch()
    async with program(
        "-m", "benchmarks.breadth", "--only", "writes", "--match", "propose, 1 in flight",
        "--rounds", "1", "--seconds", "0.01",
        "--results", str(tmp_path / "results"), "--checkout", str(package.parent),
    ) as bench:  # fmt: skip
        output, _ = await bench.communicate()
    assert bench.returncode == 0, output.decode()
    lines = [line for line in output.decode().splitlines() if line.startswith("| async")]
    rows = [line.strip("| ").split(" | ") for line in lines]
    assert len(rows) == 4  # a follower, a client, the blocking API and a stub
    for *_, ratio_to_floor, other, ratio_to_other in rows:
        assert float(ratio_to_floor) > 0
        assert other == ratio_to_other == "-"
    assert processes_of(tmp_path) == []
    assert names_in(tmp_path / "results") == []
