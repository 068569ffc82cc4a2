"""The records of a member with threads and of one with child processes. The tests share them."""

from __future__ import annotations

import json
import logging
import os
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import pytest_asyncio

from addons.objects.tests.server.logs import buggy
from addons.objects.tests.server.logs.buggy import Buggy, SoldOutError
from addons.objects.tests.support.states import line_of, stored_job
from raftify import Config, QueryFailed
from raftify_objects import CommandFailed, Node
from raftify_objects.server.node import ServedNode
from tests.support.ports import free_address
from tests.support.simulation import until

pytestmark = [pytest.mark.real, pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]


@pytest_asyncio.fixture(scope="module", loop_scope="module", params=["thread", "child"])
async def node(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> AsyncIterator[Any]:
    directory = tmp_path_factory.mktemp(request.param)
    is_served = request.param == "child"
    create: Any = partial(ServedNode, setup=buggy.set_up_file) if is_served else Node
    address = free_address()
    config = Config(tick_interval=0.01)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("RECORDS", str(directory / "records"))
        buggy.set_up_file()
        try:
            async with create(
                Buggy, address=address, cluster=address, data_dir=directory / "data", config=config
            ) as node:
                yield node
        finally:
            logging.root.removeHandler(buggy.RECORD_FILE)


@pytest.fixture(autouse=True)
def _clear_records(node: Any) -> None:
    Path(os.environ["RECORDS"]).write_text("")


def records() -> list[SimpleNamespace]:
    """Return the errors that all processes have logged during this test."""
    lines = Path(os.environ["RECORDS"]).read_text().split("\n")[:-1]
    return [SimpleNamespace(**json.loads(line)) for line in lines]


def place(function: Any, text: str) -> str:
    return f"(at buggy.py:{line_of(function, text)})"


async def test_each_place_has_one_record(node: Any) -> None:
    texts = {"tea": '["tea"]', "milk": "[item]", "salt": "[item]"}
    for item, text in [*texts.items()] * 2:
        with pytest.raises(CommandFailed) as raised:
            await node.call(Buggy.buy, item)
        assert f"Buggy.buy raised KeyError: '{item}' {place(Buggy.buy, text)}" in str(raised.value)
        assert "/" not in str(raised.value)
    with pytest.raises(SoldOutError):
        await node.call(Buggy.buy, "declared")
    with pytest.raises(CommandFailed):
        await node.call(Buggy.return_text)
    first, second, invalid = records()
    for record, item in (first, "tea"), (second, "milk"):
        assert (record.name, record.levelname) == ("raftify", "ERROR")
        assert record.message == f"Buggy.buy raised KeyError: '{item}'"
        assert (record.pathname, record.lineno) == (buggy.__file__, line_of(Buggy.buy, texts[item]))
        assert record.text.endswith(f"\nKeyError: '{item}'")
        assert record.stack == ["buy"]
        assert (record.process != os.getpid()) == isinstance(node, ServedNode)
    assert "Buggy.return_text had no effect" in invalid.message


async def test_a_query_names_its_line(node: Any) -> None:
    with pytest.raises(QueryFailed) as raised:
        await node.read(Buggy.average)
    assert place(Buggy.average, "return") in str(raised.value)
    (record,) = records()
    assert "return 1 / (self.count - self.count)" in record.text


@pytest.mark.parametrize("method", [Buggy.loop, Buggy.loop_in_query])
async def test_a_hang_has_one_record(node: Any, method: Any) -> None:
    for _ in range(2):
        with pytest.raises((CommandFailed, QueryFailed)) as raised:
            await (node.call if method is Buggy.loop else node.read)(method)
        assert place(method, "while") in str(raised.value)
    (record,) = records()
    assert record.message == f"Buggy.{method.__name__} has exceeded its time limit of 0.1 s"
    assert "while True: pass" in record.text


@pytest.mark.parametrize("node", ["child"], indirect=True)
async def test_a_crash_has_one_record(node: Any) -> None:
    for _ in range(2):
        with pytest.raises(CommandFailed, match="SIGSEGV") as raised:
            await node.call(Buggy.crash)
        assert place(Buggy.crash, "string_at") in str(raised.value)
    (record,) = records()
    assert record.message == "the process of Buggy.crash has ended with the signal SIGSEGV"
    assert "ctypes.string_at(0)" in record.text


async def test_the_error_of_a_job_names_its_line(node: Any) -> None:
    def error_of(name: str) -> str:
        job = stored_job(node.raft.state_machine(), name)
        return job.error if job else ""

    await node.call(Buggy.schedule_jobs, "card")
    await until(lambda: all(map(error_of, ["timer", "charge", "wait"])), 30)
    assert place(Buggy.expire, "raise") in error_of("timer")
    assert error_of("charge") == f"ConnectionError: 4 {place(buggy.charge, 'raise')}"
    assert place(buggy.wait_for_provider, "await") in error_of("wait")
    await node.call(Buggy.cancel_timer)
    await until(lambda: sum(bool(record.exc_info) for record in records()) == 3, 10)
