"""A running leader loses the files of its records, or cannot start threads."""

from __future__ import annotations

import asyncio
import sys
import threading
import time
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import pytest

from addons.objects.tests.server.hazards import Hazards
from addons.objects.tests.server.single import single
from raftify.node import periodic
from raftify_objects.leader import watchdog
from raftify_objects.problems import ObjectsProblem
from raftify_objects.store.records import FileId
from raftify_objects.store.replica import Replica
from tests.support.simulation import until
from tests.support.storage.other_programs import delete, replace_by_copy

pytestmark = [
    pytest.mark.slow,
    pytest.mark.real,
    pytest.mark.skipif(sys.platform == "win32", reason="deletes open files"),
]


def find(directory: Path, pattern: str) -> Path:
    return next(directory.glob(pattern))


def is_rebuilt(replica: Replica, old: object) -> bool:
    return replica.records is not old and replica.is_usable


HARMS = [
    ("records", delete),
    ("records/*.mdb", delete),
    ("records/*.mdb", replace_by_copy),
    ("records/*-lock", delete),
    ("records/*-lock", replace_by_copy),
]


@pytest.mark.parametrize("has_child", [False, True])
async def test_a_member_rebuilds_records_that_another_program_has_removed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_child: bool
) -> None:
    monkeypatch.setattr(periodic, "_DIRECTORY_CHECK_INTERVAL", 0.05)
    async with single(Hazards, tmp_path, is_served=has_child) as node:
        replica = node.raft.state_machine()
        count = await node.call(Hazards.add)
        for pattern, harm in HARMS:
            # In the second round, the command needs a file that the child has not opened yet.
            for has_command in (False, True):
                old = replica.records
                harm(find(tmp_path, pattern))
                if has_command:
                    count += 1
                    assert await node.call(Hazards.add) == count
                await until(partial(is_rebuilt, replica, old), 20)
        (tmp_path / "records" / "CURRENT").unlink()
        assert await node.call(Hazards.add) == count + 1
        assert not replica.problems


async def test_an_idle_leader_reports_a_child_that_cannot_open_the_records(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watchdog, "_PROBE_SECONDS", 0.05)
    monkeypatch.setattr(watchdog, "_FAILING_SECONDS", 0.25)
    async with single(Hazards, tmp_path) as node:
        replica = node.raft.state_machine()
        await node.call(Hazards.add)
        with monkeypatch.context() as patch:
            # Only the child opens the file by this name.
            patch.setattr(replica.records, "file_id", FileId("missing.mdb"))
            await until(lambda: not replica.can_lead, 20)
            assert [problem.kind for problem in replica.problems] == [ObjectsProblem.COMMANDS]
        await until(lambda: not replica.problems, 20)


async def test_a_member_without_free_threads_continues_when_it_has_some(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async with single(Hazards, tmp_path, is_served=False) as node:
        await node.call(Hazards.add)
        with monkeypatch.context() as patch:
            patch.setattr(threading.Thread, "start", fail_to_start)
            # Two reads that overlap, and the first snapshot, need new threads.
            reads = asyncio.gather(*(node.read(slow_count) for _ in range(2)))
            snapshot = asyncio.create_task(node.raft.admin.make_snapshot())
            await until(lambda: snapshot.done() or caplog.text.count("ulimit -u") >= 2, 20)
        assert await asyncio.wait_for(reads, 20) == [1, 1]
        await snapshot


def fail_to_start(thread: threading.Thread) -> None:
    """Since Python 3.13, a `Thread` whose start has failed cannot be started again."""
    vars(thread)["start"] = Mock(side_effect=RuntimeError("thread already started"))
    raise RuntimeError("can't start new thread")


def slow_count(state: Hazards) -> int:
    time.sleep(0.1)
    return state.count
