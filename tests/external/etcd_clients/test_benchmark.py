"""The comparisons with etcd run. They need Go, like the other tests in this directory."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.programs import program

pytestmark = pytest.mark.real


async def test_the_comparison_with_etcd_runs(tmp_path: Path) -> None:
    arguments = ("-m", "benchmarks.coordination", "--quick", "--results", str(tmp_path))
    async with program(*arguments) as bench:
        output, _ = await bench.communicate()
    assert bench.returncode == 0, output.decode()
    assert "| raftify, Python client |" in (tmp_path / "coordination.md").read_text()


async def test_the_python_clients_are_compared_with_etcd(tmp_path: Path) -> None:
    parts = ("--only", "reads", "calls", "threads", "locks", "slow", "--systems", "raftify")
    arguments = ("-m", "benchmarks.peers", "--quick", *parts, "--results", str(tmp_path))
    async with program(*arguments) as bench:
        output, _ = await bench.communicate()
    assert bench.returncode == 0, output.decode()
    assert (tmp_path / "peers.md").read_text().count("relative to etcd from Python") == 6


async def test_records_are_compared_with_sqlite(tmp_path: Path) -> None:
    options = ("--quick", "--only", "records", "--results", str(tmp_path))
    async with program("-m", "benchmarks.peers", *options) as bench:
        output, _ = await bench.communicate()
    assert bench.returncode == 0, output.decode()
    assert (tmp_path / "peers.md").read_text().count("relative to SQLite") == 2
