"""A value of a wrong type is found after its function has returned, and still has a place."""

from __future__ import annotations

import asyncio
import traceback
from pathlib import Path
from typing import Any

import pytest

from raftify import QueryFailed
from raftify_objects import CommandFailed, Node, State, command, context, effect, query
from tests.support.ports import free_address

pytestmark = [pytest.mark.slow, pytest.mark.real]

TEXT: Any = "x"


@effect(attempts=1)
def count_wrongly() -> int:
    return TEXT  # type: ignore[no-any-return]


class Mistyped(State):
    number: int = 0

    @command
    def assign(self) -> None:
        self.number = TEXT

    @query
    def get(self) -> int:
        return TEXT  # type: ignore[no-any-return]

    @command
    def plan(self) -> None:
        context().schedule(None, count_wrongly).then(Mistyped.note)

    @command
    def note(self, number: int) -> None:
        self.number = number


def place_of_definition(name: str) -> str:
    lines = enumerate(Path(__file__).read_text().splitlines(), 1)
    return f"at {Path(__file__).name}:{next(n for n, text in lines if f'def {name}(' in text)}"


async def test_the_error_and_the_log_name_the_definition(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    address = free_address()
    async with Node(Mistyped, address=address, cluster=address, data_dir=tmp_path) as node:
        with pytest.raises(CommandFailed, match=place_of_definition("assign")):
            await node.call(Mistyped.assign)
        with pytest.raises(QueryFailed, match=place_of_definition("get")):
            await node.read(Mistyped.get)
        await node.call(Mistyped.plan)
        async with asyncio.timeout(20):
            while place_of_definition("count_wrongly") not in caplog.text:  # noqa: ASYNC110
                await asyncio.sleep(0.02)
    stacks = [traceback.extract_tb(each.exc_info[2]) for each in caplog.records if each.exc_info]
    assert [stack[0].name for stack in stacks] == ["assign", "get", "count_wrongly"]
