"""The end of thousands of streams must not block the event loop. 10,000 need seconds."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from itertools import pairwise
from unittest.mock import Mock

from raftify.coordination.etcd.server import _monitor_leader
from raftify.errors import DeadlineExceeded, PermissionDenied
from raftify.raft.transport.incoming.recheck import CallRechecker
from raftify.testing.simulation.cluster import virtual_time

STREAMS = 500


async def most_ends_in_one_iteration(streams: Sequence[asyncio.Task[None]]) -> int:
    await asyncio.wait(streams, return_when=asyncio.FIRST_COMPLETED)
    counts = [0]
    while counts[-1] < len(streams):
        counts.append(sum(stream.done() for stream in streams))
        assert len(counts) < 2 * len(streams)
        await asyncio.sleep(0)
    return max(later - earlier for earlier, later in pairwise(counts))


@virtual_time
async def test_streams_without_a_leader_end_in_steps() -> None:
    async def wait_for_leader(**_: object) -> None:
        await asyncio.sleep(1)
        raise DeadlineExceeded("no leader")

    async def stream() -> None:
        async with asyncio.timeout(None) as no_leader:
            member.needing_leader.add(no_leader)
            await asyncio.Event().wait()

    member = Mock(needing_leader=set())
    member.node.raft = Mock(wait_for_leader=wait_for_leader, get_leader_id=lambda: 0)
    monitor = asyncio.create_task(_monitor_leader(member))
    streams = [asyncio.create_task(stream()) for _ in range(STREAMS)]
    assert await most_ends_in_one_iteration(streams) < STREAMS / 2
    assert {type(each.exception()) for each in streams} == {TimeoutError}
    monitor.cancel()


@virtual_time
async def test_streams_of_a_revoked_certificate_end_in_steps() -> None:
    rechecker = CallRechecker(Mock(side_effect=PermissionDenied("revoked")))
    context = Mock(auth_context=dict, invocation_metadata=tuple)

    async def stream() -> None:
        with rechecker.until_refused(context, None):
            await asyncio.Event().wait()

    streams = [asyncio.create_task(stream()) for _ in range(STREAMS)]
    assert await most_ends_in_one_iteration(streams) < STREAMS / 2
    assert {type(each.exception()) for each in streams} == {PermissionDenied}
    assert rechecker._timer is None
