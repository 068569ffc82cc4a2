"""examples/locks.py: the workers exclude each other."""

from __future__ import annotations

import asyncio
import re
import sys
from pathlib import Path

import pytest

from examples.support.children import TOP
from tests.support.coordination import single_node


@pytest.mark.real
async def test_two_workers_take_turns(tmp_path: Path) -> None:
    printer = tmp_path / "printer.txt"
    async with single_node(tmp_path / "service") as (node, _):
        await node.ready()
        (peer,) = node.raft.get_peers().values()
        command = (sys.executable, "-m", "examples.locks", peer.address)
        with printer.open("a") as output:
            workers = [
                await asyncio.create_subprocess_exec(*command, cwd=TOP, stdout=output)
                for _ in range(2)
            ]
        assert [await worker.wait() for worker in workers] == [0, 0]
    turns = re.findall(r"token (\d+): printing page \d\ntoken \1: done\n", printer.read_text())
    tokens = [int(token) for token in turns]
    assert len(tokens) == 6
    assert tokens == sorted(set(tokens))
