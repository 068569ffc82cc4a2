"""The records of a member with threads and of one with child processes. The tests share them."""

from __future__ import annotations

import asyncio
import logging
import threading
import traceback
import warnings
from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio

from raftify import CommandFailed, QueryFailed
from tests.objects.processes.logs import buggy
from tests.objects.processes.logs.buggy import LOGGER, Buggy, SoldOutError
from tests.objects.processes.single import single
from tests.support.quick_start import quick_start  # noqa: F401 - a fixture
from tests.support.simulation import until
from tests.support.states import line_of, stored_job

pytestmark = [pytest.mark.real, pytest.mark.asyncio(loop_scope="module")]
Caplog = pytest.LogCaptureFixture


@pytest_asyncio.fixture(scope="module", loop_scope="module", params=["thread", "child"])
async def node(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> AsyncIterator[Any]:
    directory = tmp_path_factory.mktemp(request.param)
    async with single(Buggy, directory, subprocess=request.param == "child") as node:
        yield node
    assert "raftify-logs" not in [thread.name for thread in threading.enumerate()]


only_in_child = pytest.mark.parametrize("node", ["child"], indirect=True)


async def records_so_far(node: Any, caplog: Caplog) -> list[logging.LogRecord]:
    """Return the records of all earlier commands. Those of a child arrive in their order."""
    await node.call(Buggy.log, logging.CRITICAL, "end")
    await until(lambda: "order end" in caplog.messages, 10)
    # On a busy machine, the node has its own warnings.
    records = [r for r in caplog.records if r.name != "raftify" or r.levelno >= logging.ERROR]
    return [record for record in records if record.getMessage() != "order end"]


def place(function: Any, text: str) -> str:
    return f"(at buggy.py:{line_of(function, text)})"


@pytest.mark.slow
async def test_each_place_has_one_record(node: Any, caplog: Caplog) -> None:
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
    first, second, invalid = await records_so_far(node, caplog)
    for record, item in (first, "tea"), (second, "milk"):
        assert (record.name, record.levelname) == ("raftify", "ERROR")
        assert record.getMessage() == f"Buggy.buy raised KeyError: '{item}'"
        assert (record.pathname, record.lineno) == (buggy.__file__, line_of(Buggy.buy, texts[item]))
        assert record.exc_info is not None
        assert record.exc_info[0] is KeyError
        assert [frame.name for frame in traceback.extract_tb(record.exc_info[2])] == ["buy"]
    assert "Buggy.return_text had no effect" in invalid.getMessage()


async def test_a_query_names_its_line(node: Any, caplog: Caplog) -> None:
    with pytest.raises(QueryFailed) as raised:
        await node.read(Buggy.average)
    assert place(Buggy.average, "return") in str(raised.value)
    await until(lambda: "return 1 / (self.count - self.count)" in caplog.text, 10)


@pytest.mark.parametrize("method", [Buggy.loop, Buggy.loop_in_query])
async def test_a_hang_has_one_record(node: Any, caplog: Caplog, method: Any) -> None:
    for _ in range(2):
        with pytest.raises((CommandFailed, QueryFailed)) as raised:
            await (node.call if method is Buggy.loop else node.read)(method)
        assert place(method, "while") in str(raised.value)
    (record,) = await records_so_far(node, caplog)
    assert record.getMessage() == f"Buggy.{method.__name__} has exceeded its time limit of 0.1 s"
    assert "while True: pass" in str(record.exc_text)


@only_in_child
async def test_a_crash_has_one_record(node: Any, caplog: Caplog) -> None:
    for _ in range(2):
        with pytest.raises(CommandFailed, match="SIGSEGV") as raised:
            await node.call(Buggy.crash)
        assert place(Buggy.crash, "string_at") in str(raised.value)
    (record,) = await records_so_far(node, caplog)
    assert record.getMessage() == "the process of Buggy.crash has ended with the signal SIGSEGV"
    assert "ctypes.string_at(0)" in str(record.exc_text)


async def test_the_error_of_a_job_names_its_line(node: Any, caplog: Caplog) -> None:
    def error_of(name: str) -> str:
        job = stored_job(node.raft.state_machine(), name)
        return job.error if job else ""

    await node.call(Buggy.schedule_jobs, "card")
    await until(lambda: all(map(error_of, ["timer", "charge", "wait"])), 10)
    assert place(Buggy.expire, "raise") in error_of("timer")
    assert error_of("charge") == f"ConnectionError: 4 {place(buggy.charge, 'raise')}"
    assert place(buggy.wait_for_provider, "await") in error_of("wait")
    await node.call(Buggy.cancel_timer)
    await until(lambda: sum(bool(record.exc_info) for record in caplog.records) == 3, 10)


async def test_a_record_keeps_its_fields(node: Any, caplog: Caplog) -> None:
    await node.call(Buggy.log, logging.WARNING, "100%")
    (record,) = await records_so_far(node, caplog)
    assert (record.name, record.msg, record.args) == ("buggy", "order %s", ("100%",))
    assert (record.pathname, record.funcName) == (buggy.__file__, "log")
    assert (vars(record)["items"], str(vars(record)["price"])) == ({"tea": 2}, "1.50")


@only_in_child
async def test_a_record_with_large_arguments_is_cut(node: Any, caplog: Caplog) -> None:
    await node.call(Buggy.log_rows)
    (record,) = await records_so_far(node, caplog)
    assert record.getMessage().startswith("rows ['xxx")


async def test_a_record_keeps_its_causes_and_groups(node: Any, caplog: Caplog) -> None:
    await node.call(Buggy.log_group)
    (record,) = await records_so_far(node, caplog)
    assert record.exc_info is not None
    group = record.exc_info[1]
    assert isinstance(group, ExceptionGroup)
    assert [*map(str, group.exceptions)] == ["'a'", "[Errno 2] no file"]
    assert isinstance(group.__cause__, LookupError)
    assert "logs.buggy.SoldOutError: tea\nin the basket" in str(record.exc_text)
    assert 'raise SoldOutError("tea")' in str(record.exc_text)


async def test_later_levels_and_filters_apply(node: Any, caplog: Caplog) -> None:
    await node.call(Buggy.log, logging.DEBUG, "early")
    assert await records_so_far(node, caplog) == []
    caplog.set_level(logging.DEBUG, "buggy")
    async with asyncio.timeout(10):
        while "order late" not in caplog.messages:
            await node.call(Buggy.log, logging.DEBUG, "late")
            await asyncio.sleep(0.05)
    LOGGER.addFilter(hide := lambda record: record.args != ("hidden",))
    try:
        await node.call(Buggy.log, logging.ERROR, "hidden")
        await node.call(Buggy.log, logging.ERROR, "shown")
        await until(lambda: "order shown" in caplog.messages, 10)
    finally:
        LOGGER.removeFilter(hide)
    assert "order hidden" not in caplog.messages


async def test_a_warning_reaches_the_member(node: Any, caplog: Caplog) -> None:
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("ignore")
        warnings.filterwarnings("always", module=buggy.__name__)
        await node.call(Buggy.warn)
        await records_so_far(node, caplog)
    (warning,) = caught
    assert (warning.category, str(warning.message)) == (RuntimeWarning, "prices are old")
    assert (warning.filename, warning.lineno) == (buggy.__file__, line_of(Buggy.warn, "prices"))


@only_in_child
async def test_a_flood_waits_for_a_handler_that_blocks(node: Any) -> None:
    """The command waits until its time limit. The member works, and queues no records."""
    may_continue = threading.Event()
    sizes = []

    def block(record: logging.LogRecord) -> bool:
        may_continue.wait(30)
        sizes.append(len(record.getMessage()))
        return False

    LOGGER.addFilter(block)
    try:
        before = {thread for thread in threading.enumerate() if thread.name == "raftify-logs"}
        with pytest.raises(CommandFailed, match="time limit"):
            await node.call(Buggy.flood)
        assert await node.call(Buggy.add)
        may_continue.set()
        await until(lambda: bool(sizes) and not all(thread.is_alive() for thread in before), 10)
    finally:
        may_continue.set()
        LOGGER.removeFilter(block)
    assert 0 < sum(sizes) < 1 << 20
