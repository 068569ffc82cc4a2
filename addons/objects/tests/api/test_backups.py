"""Backups of simulated members. `raftify-cli describe records` reads the restored directories."""

from __future__ import annotations

import json
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from addons.objects.tests.support.states import Bank, Members, all_records, replicated
from raftify.cli.main import main
from raftify.errors import Rejected
from tests.node.test_backups import download

Capture = pytest.CaptureFixture[str]


@pytest.fixture
def restored(tmp_path: Path, capsys: Capture) -> Any:
    """A function that restores a backup, and returns the names of the accounts."""

    def run(data: bytes) -> Any:
        file = tmp_path / "backup"
        directory = str(tmp_path / "data")
        file.write_bytes(data)
        # The addresses and the time in the backup are simulated.
        with patch("raftify.cli.backup.prepare_restore", return_value=0):
            assert main(["restore", str(file), "--data-dir", directory, "--address=new:1"]) == 0
        capsys.readouterr()
        with ThreadPoolExecutor() as pool:  # the command needs its own event loop
            describe = ["describe", "records", directory, "--table=accounts", "--json"]
            assert pool.submit(main, describe).result() == 0
        return [json.loads(line)["key"] for line in capsys.readouterr().out.splitlines()]

    return run


@replicated(Bank)
async def test_a_lagging_follower_waits_for_all_writes(members: Members, restored: Any) -> None:
    leader, follower, _ = await members.roles()
    follower.disk_latency = 0.5
    await members.call(leader, Bank.deposit, "a")
    term = leader.runtime.state.term
    assert all_records(follower.machine) != all_records(leader.machine)
    assert restored(await download(follower)) == ["a"]
    assert (leader.runtime.state.term, follower.runtime.storage.first_index()) == (term, 2)


@pytest.mark.slow
@pytest.mark.parametrize("role", [0, 1])
@replicated(Bank)
async def test_an_isolated_member_needs_stale(members: Members, restored: Any, role: int) -> None:
    node = (await members.roles())[role]
    await members.call(node, Bank.deposit, "a")
    members.cluster.network.isolate(node.name)
    with pytest.raises(Rejected, match="--stale"):
        await download(node)
    assert restored(await download(node, stale=True)) == ["a"]
