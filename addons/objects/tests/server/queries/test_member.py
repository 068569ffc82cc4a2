"""With children, no code of the class runs in the member's process after its start.

The calls have plain arguments and results, because the caller's side also runs in this process.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from addons.objects.tests.server.queries.palette import CALLS, NextPalette, Palette
from raftify import Config
from raftify_objects.server.node import ServedNode
from raftify_objects.store.pages import PageRequest, RecordPage
from tests.support.ports import free_address
from tests.support.simulation import until

pytestmark = [pytest.mark.real, pytest.mark.slow]


async def test_no_code_of_the_class_runs_in_the_member(tmp_path: Path) -> None:
    address = free_address()
    place: dict[str, Any] = {"address": address, "cluster": address, "data_dir": tmp_path}
    place |= {"config": Config(tick_interval=0.01)}

    async with ServedNode(Palette, **place) as node:
        CALLS.clear()
        await node.call(Palette.name, "too long for the key of a table" * 20)
        changes = await node.watch()
        await node.call(Palette.order)
        async for change in changes:
            if change.command == "copy":
                break
        assert await node.read(Palette.count) == 1
        for request in PageRequest(), PageRequest("orders"), PageRequest(has_jobs=True):
            assert RecordPage.decode(await node.raft.query(request.encode())).records
        replica = node.raft.state_machine()
        await until(lambda: bool(replica.reported_counts["jobs_waiting"]), 30)
        assert CALLS == []

    async with ServedNode(NextPalette, **place) as next_node:
        CALLS.clear()
        assert await next_node.call(NextPalette.count_names) == 1
        assert CALLS == []
