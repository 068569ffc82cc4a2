"""A migration that hangs or crashes in the child process only refuses its upgrade."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from raftify import Config, Node, UpgradeRefused
from tests.objects.processes.migrating import Counts, Crashing, Hanging
from tests.support.ports import free_address
from tests.support.programs import needs_proc
from tests.support.quick_start import quick_start  # noqa: F401 - a fixture

pytestmark = [pytest.mark.real, needs_proc]


async def test_a_harmful_migration_is_refused_and_the_old_release_continues(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    address = free_address()

    def member(kind: type[Counts]) -> Node[Any]:
        return Node(
            kind,
            address=address,
            cluster=address,
            data_dir=tmp_path,
            config=Config(tick_interval=0.01, proposal_timeout=60),
            subprocess=kind is not Counts,
        )

    async with member(Counts) as node:
        await node.call(Counts.add, "a")
    async with member(Crashing) as node:
        text = r"the process of the migration Crash\.convert has ended with .*migrating\.py:\d+"
        with pytest.raises(UpgradeRefused, match=text):
            await node.call(Counts.add, "a")
    with monkeypatch.context() as patch:
        patch.setattr("raftify.objects.leader.pipeline.DEFAULT_TIME_LIMIT", 1.0)
        async with member(Hanging) as node:
            text = r"the migration HoldGil\.finish has exceeded its time limit of 1 s"
            with pytest.raises(UpgradeRefused, match=text):
                await node.call(Counts.add, "a")
    async with member(Counts) as node:
        assert await node.call(Counts.add, "a") == 2
