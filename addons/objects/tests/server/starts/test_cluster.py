"""Three members lose children, by crashes or after a deploy."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from addons.objects.tests.server.starts.gate import Gate
from addons.objects.tests.server.starts.sites import Site, kill, open_site
from raftify.errors import CodeUnavailable
from raftify_objects import Client, CommandFailed
from tests.support.process_tree import TIMEOUT, children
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
    async with open_site(tmp_path_factory.mktemp("site"), 3) as site:
        yield site


async def call_beside_crashes(site: Site, count: int) -> None:
    """Make healthy calls until the given number of further children have crashed."""

    def crashes() -> int:
        return len([*site.directory.glob("crashed-*")])

    count += crashes()
    while crashes() < count:
        await site.client.call(Gate.store_price)
        assert await site.client.read(Gate.prices) == (120, 120)
        await asyncio.sleep(0.02)
    await site.client.call(Gate.store_price)


async def test_a_crashing_timer_causes_no_election_and_fails_no_call(site: Site) -> None:
    term = (await site.client.raft.metrics()).term
    await asyncio.gather(call_beside_crashes(site, 2), site.client.call(Gate.crash_later))
    await site.client.call(Gate.cancel_crash)
    assert (await site.client.raft.metrics()).term == term


async def test_two_clients_that_crash_one_command_cause_no_election_and_fail_no_other_call(
    site: Site,
) -> None:
    async def crash_twice() -> None:
        async with Client(Gate, cluster=[*site.members]) as client:
            for _ in range(2):
                with pytest.raises(CommandFailed, match="SIGSEGV"):
                    await client.with_options(timeout=TIMEOUT).call(Gate.crash)

    term = (await site.client.raft.metrics()).term
    await asyncio.gather(call_beside_crashes(site, 4), crash_twice(), crash_twice())
    assert (await site.client.raft.metrics()).term == term


async def test_members_with_replaced_files_keep_their_votes_and_never_run_the_new_code(
    site: Site,
) -> None:
    spares = await site.spares()
    with site.replaced("gate.py", "RELEASE = 1", "RELEASE = 20"):
        await kill(*spares)
        await site.wait_for_problem("gate.py has changed")
        assert await site.client.call(Gate.release) == 1
        await kill(*(pid for member in site.members.values() for pid in children(member.pid)))
        with pytest.raises(CodeUnavailable, match="has changed"):
            await site.client.call(Gate.release)
        with pytest.raises(CodeUnavailable, match="has changed"):
            await site.client.read(Gate.prices)
    await site.recover()
    assert await site.client.call(Gate.release) == 1
