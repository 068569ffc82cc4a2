"""The example with SQLite: a state machine that keeps its data on the disk."""

from __future__ import annotations

import os
import shutil
from collections.abc import Sequence
from pathlib import Path
from tempfile import mkdtemp

import pytest

from examples.sqlite_counters import SqliteCounters
from raftify import Raft
from raftify.errors import StateMachineError
from raftify.testing import StateMachineSuite
from tests.support.local_cluster import make_config
from tests.support.ports import free_address
from tests.support.programs import program
from tests.support.quick_start import quick_start  # noqa: F401 - a fixture


class TestSqliteCounters(StateMachineSuite):
    @pytest.fixture(autouse=True)
    def _use_directory(self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setenv("TMPDIR", str(tmp_path))  # the suite also starts a process

    def make(self) -> SqliteCounters:
        return SqliteCounters(Path(mkdtemp(dir=os.environ.get("TMPDIR")), "counters.sqlite"))

    def entries(self) -> Sequence[bytes]:
        return [b"a", b"b", b"a", b"\xff", b""]


@pytest.mark.real
async def test_each_entry_is_applied_once_after_restarts(tmp_path: Path) -> None:
    """Before, the entries after the last snapshot were applied again at every start."""
    address, path = free_address(), tmp_path / "counters.sqlite"
    for start in range(1, 4):
        counters = SqliteCounters(path)
        async with Raft.open(
            counters, address=address, cluster=address, data_dir=tmp_path, config=make_config()
        ) as raft:
            await raft.ready(timeout=30)
            assert counters.counters() == ({"a": 5 * (start - 1)} if start > 1 else {})
            results = await raft.propose_many([b"a"] * 5)
            assert results[-1] == str(5 * start).encode()
            if start == 2:
                await raft.make_snapshot()


@pytest.mark.real
async def test_a_lost_database_is_restored(tmp_path: Path) -> None:
    address, path = free_address(), tmp_path / "state" / "counters.sqlite"
    for start in range(2):
        path.parent.mkdir()
        counters = SqliteCounters(path)
        async with Raft.open(
            counters, address=address, cluster=address, data_dir=tmp_path, config=make_config()
        ) as raft:
            await raft.ready(timeout=30)
            assert counters.counters() == ({"a": 7} if start else {})
            await raft.propose_many([b"a"] * 4)
            await raft.make_snapshot()
            await raft.propose_many([b"a"] * 3)
        shutil.rmtree(path.parent)


@pytest.mark.real
async def test_the_database_of_another_log_is_rejected(tmp_path: Path) -> None:
    counters = SqliteCounters(tmp_path / "counters.sqlite")
    counters.entry_index = 500
    counters.apply(b"a")
    address = free_address()
    with pytest.raises(StateMachineError, match=r"up to index 500, but .* Delete the data of"):
        async with Raft.open(
            counters, address=address, cluster=address, data_dir=tmp_path, config=make_config()
        ) as raft:
            await raft.wait_until_stopped()


@pytest.mark.real
async def test_the_program_counts_its_starts(tmp_path: Path) -> None:
    address = free_address()
    for start in (1, 2, 3):
        async with program(
            "-m", "examples.sqlite_counters", str(tmp_path / "data"), address, stderr=None
        ) as process:
            output, _ = await process.communicate()
        assert output.decode() == f"{{'starts': {start}}}\n"
        assert process.returncode == 0
