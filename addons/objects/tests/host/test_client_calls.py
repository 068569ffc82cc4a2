"""`ClientCalls`: invalid arguments, and the effect of a failed stream on other calls."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock

import pytest

from addons.objects.tests.support.service import HostedTally
from raftify import DeadlineExceeded, create_client
from raftify.testing.simulation.cluster import virtual_time
from raftify_objects.host.client_calls import ClientCalls
from tests.api.bad_calls import Table
from tests.api.test_bad_calls import check_complete, check_table, two_nodes
from tests.support.fake_cluster import FakeCluster

#: The methods of `ClientCalls`, with the kinds of their arguments.
CALLS: Table = {
    "lacks_isolation": {},
    "request": {"data": "payload", "timeout": "timeout"},
    "stream": {"data": "stream"},
    "require_program": {"names": "program_names"},
    "check_streams": {"query": "stream"},
    "query": {"data": "query", "stale": "flag", "timeout": "timeout"},
}


def test_the_table_lists_all_calls_and_arguments() -> None:
    check_complete(CALLS, ClientCalls)


@pytest.mark.slow
@pytest.mark.real
async def test_invalid_arguments_do_not_harm_the_node() -> None:
    async with two_nodes(HostedTally) as (leader, _):
        address = leader.get_peers()[leader.get_id()].address
        async with create_client(address) as client:
            assert "\n".join(await check_table(ClientCalls(client), CALLS)) == ""
            assert await client.propose(b"later", timeout=30) == b"later:1"


@virtual_time
async def test_a_late_stream_does_not_keep_writes_from_a_leader_that_answers_no_questions(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster = FakeCluster()
    async with cluster.client(1) as client:
        await client.propose(b"first")
        await asyncio.sleep(1)
        monkeypatch.setattr(client._endpoints, "ask", lambda *_: asyncio.sleep(60))
        monkeypatch.setattr(client._endpoints, "has_cluster", lambda: True)
        late = AsyncMock(side_effect=DeadlineExceeded("late"))
        monkeypatch.setattr(client._endpoints.leader, "read_stream", late, raising=False)
        with pytest.raises(DeadlineExceeded):
            await anext(ClientCalls(client).stream(b""))
        assert await client.propose(b"x") == b"applied x"
