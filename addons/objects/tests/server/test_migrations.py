"""Upgrades in the child process: harmful migrations, and defaults that differ from the member's."""

from __future__ import annotations

import os
import signal
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from addons.objects.tests.server.migrating import Counts, Crashing, Fleet, Hanging, MarkedFleet
from raftify import Config
from raftify_objects import Node, State, UpgradeRefused
from raftify_objects.server.node import ServedNode
from tests.support.ports import free_address
from tests.support.programs import needs_proc, wait_for_exit

pytestmark = [pytest.mark.real, needs_proc]


def node_of(kind: type[State], address: str, directory: Path) -> Node[Any]:
    """The first releases use threads, because a child needs time to start."""
    return (ServedNode if kind not in (Counts, Fleet) else Node)(
        kind,
        address=address,
        cluster=address,
        data_dir=directory,
        config=Config(tick_interval=0.01, proposal_timeout=60),
    )


@pytest.mark.slow
async def test_each_child_reads_old_records_with_the_default_of_its_member(
    tmp_path: Path,
) -> None:
    address = free_address()
    async with node_of(Fleet, address, tmp_path) as node:
        await node.call(Fleet.add)
    async with node_of(MarkedFleet, address, tmp_path) as node:
        mark, child = await node.call(MarkedFleet.mark_and_child)
        assert mark == os.getpid()
        os.kill(child, signal.SIGKILL)
        await wait_for_exit([child], timeout=10)
        mark, _ = await node.call(MarkedFleet.mark_and_child)
        assert mark == await node.read(MarkedFleet.mark) == os.getpid()


async def test_a_harmful_migration_is_refused_and_the_old_release_continues(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    member = partial(node_of, address=free_address(), directory=tmp_path)
    async with member(Counts) as node:
        await node.call(Counts.add, "a")
    async with member(Crashing) as node:
        text = r"the process of the migration Crash\.convert has ended with .*migrating\.py:\d+"
        with pytest.raises(UpgradeRefused, match=text):
            await node.call(Counts.add, "a")
    with monkeypatch.context() as patch:
        patch.setattr("raftify_objects.leader.pipeline.DEFAULT_TIME_LIMIT", 1.0)
        async with member(Hanging) as node:
            text = r"the migration HoldGil\.finish has exceeded its time limit of 1 s"
            with pytest.raises(UpgradeRefused, match=text):
                await node.call(Counts.add, "a")
    async with member(Counts) as node:
        assert await node.call(Counts.add, "a") == 2
