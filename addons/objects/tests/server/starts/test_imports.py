"""Each child of one member imports the class. That can hang, fail, or find other files."""

from __future__ import annotations

import asyncio
import signal
import time
from collections.abc import AsyncIterator
from contextlib import ExitStack
from pathlib import Path

import pytest
import pytest_asyncio

from addons.objects.tests.server.starts import gate
from addons.objects.tests.server.starts.gate import Gate
from addons.objects.tests.server.starts.sites import Site, kill, open_site
from raftify.errors import CodeUnavailable
from raftify_objects import CommandFailed
from tests.support.process_tree import children, eventually, is_alive
from tests.support.programs import needs_proc

pytestmark = [
    pytest.mark.slow,
    pytest.mark.real,
    pytest.mark.timeout(180),
    pytest.mark.asyncio(loop_scope="module"),
    needs_proc,
]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def site(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Site]:
    async with open_site(tmp_path_factory.mktemp("site")) as site:
        yield site


async def test_a_query_reads_a_global_that_differs_in_each_process(site: Site) -> None:
    assert gate.STARTED < await site.client.read(Gate.started) < time.time()


async def test_commands_and_queries_have_the_setting_from_the_setup(site: Site) -> None:
    await site.client.call(Gate.store_price)
    assert await site.client.read(Gate.prices) == (120, 120)


async def test_a_child_whose_setup_has_failed_stores_no_wrong_setting(site: Site) -> None:
    pids = [*await site.spares(), await site.client.call(Gate.pid)]
    with site.replaced("price", "120", "unknown"):
        await kill(*pids)
        await site.wait_for_problem("ValueError")
        with pytest.raises(CodeUnavailable, match=r"ValueError.*gate\.py"):
            await site.client.call(Gate.store_price)
    await site.recover()
    await site.client.call(Gate.store_price)
    assert await site.client.read(Gate.prices) == (120, 120)


async def test_a_killed_spare_is_replaced_without_a_call(site: Site) -> None:
    child = await site.client.call(Gate.pid)
    await kill(*await site.spares())
    [spare] = await site.spares()
    await site.recover()
    assert await site.client.call(Gate.pid) == child
    await kill(child)
    assert await site.client.call(Gate.pid) == spare


async def test_a_long_import_delays_only_the_command_that_has_crashed(site: Site) -> None:
    [spare] = await site.spares()
    with site.flag("hang"):
        with pytest.raises(CommandFailed, match="SIGSEGV"):
            await site.client.call(Gate.crash)
        second = asyncio.ensure_future(site.client.call(Gate.crash))
        await site.spares("hanging")
        for _ in range(50):
            assert await site.client.call(Gate.pid) == spare
        assert not second.done()
    with pytest.raises(CommandFailed, match="SIGSEGV"):
        await second


@pytest.mark.parametrize(("flag", "cause"), [("fail", "licence"), ("grow", "too much memory")])
async def test_a_failed_import_is_reported_and_repeated_while_the_children_stay(
    site: Site, flag: str, cause: str
) -> None:
    child = await site.client.call(Gate.pid)
    spares = await site.spares()
    with site.flag("hang"), site.flag(flag):
        await kill(*spares)
        await site.wait_for_problem(cause)
        assert await site.client.call(Gate.pid) == child
    await site.recover()
    assert await site.client.call(Gate.pid) == child


async def test_a_child_is_refused_if_a_file_is_replaced_during_its_import(site: Site) -> None:
    spares = await site.spares()
    with ExitStack() as deploy:
        with site.flag("hang"):
            await kill(*spares)
            [importing] = await site.spares("hanging")
            deploy.enter_context(site.replaced("gate.py", "RELEASE = 1", "RELEASE = 20"))
        await site.wait_for_problem("gate.py has changed")
        await eventually(lambda: not is_alive(importing))
    await site.recover()


@pytest.mark.parametrize("file", ["raftify/__init__.py", "raftify_objects/server/child_main.py"])
async def test_no_child_starts_with_a_new_raftify(site: Site, file: str) -> None:
    spares = await site.spares()
    with site.replaced(file, "\n\n", "\n\n\n"):
        await kill(*spares)
        await site.wait_for_problem(f"{file} has changed")
        assert await site.client.call(Gate.release) == 1
    await site.recover()


@pytest.mark.parametrize(
    ("number", "code"), [(signal.SIGTERM, 0), (signal.SIGKILL, -signal.SIGKILL)]
)
async def test_an_importing_child_ends_with_its_parent(
    tmp_path: Path, number: int, code: int
) -> None:
    async with open_site(tmp_path) as site:
        [member] = site.members.values()
        with site.flag("hang"):
            await site.client.read(Gate.started)  # it takes the spare
            await site.spares("hanging")
            pids = children(member.pid)
            member.send_signal(number)
            await eventually(lambda: not any(map(is_alive, pids)))
            assert await member.wait() == code
