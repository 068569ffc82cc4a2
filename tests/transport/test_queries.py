"""The query stream: many reads share it, and each one has its own result and deadline."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from unittest.mock import Mock

import pytest

from raftify.errors import (
    DeadlineExceeded,
    PeerUnreachable,
    ProposalTooLarge,
    QueryFailed,
    TransportError,
)
from raftify.settings.config import Config
from raftify.transport import connect
from raftify.transport.outgoing.remote_node import GrpcRemoteNode
from tests.transport.fakes import PATIENCE, Running

pytestmark = pytest.mark.real


class Queries:
    """Replaces `query` of a node. The data selects the behaviour."""

    def __init__(self) -> None:
        self.waiting = 0
        self.changed = asyncio.Event()
        self.finish = asyncio.Event()

    async def __call__(self, data: bytes, **_: object) -> bytes:
        errors = {b"fail": QueryFailed, b"bug": KeyError, b"cancel": asyncio.CancelledError}
        if data in errors:
            raise errors[data]("the reason")
        if data == b"wait":
            self.waiting += 1
            self.changed.set()
            try:
                await self.finish.wait()
            finally:
                self.waiting -= 1
                self.changed.set()
        return data

    async def until_waiting(self, count: int) -> None:
        async with asyncio.timeout(PATIENCE):
            while self.waiting != count:
                self.changed.clear()
                await self.changed.wait()


@pytest.fixture
def queries(one: Running, monkeypatch: pytest.MonkeyPatch) -> Queries:
    monkeypatch.setattr(one.node, "query", answer := Queries())
    return answer


@pytest.fixture
async def remote(one: Running) -> AsyncIterator[GrpcRemoteNode]:
    node = connect(one.address, Config())
    assert isinstance(node, GrpcRemoteNode)
    yield node
    await node.close()


@pytest.mark.slow
@pytest.mark.usefixtures("queries")
async def test_many_queries_need_one_call(
    one: Running, remote: GrpcRemoteNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    admit = Mock(wraps=one.transport._limits.admit)
    monkeypatch.setattr(one.transport._limits, "admit", admit)
    wanted = [b"%d" % number for number in range(1000)]
    assert await asyncio.gather(*(remote.query(q, timeout=PATIENCE) for q in wanted)) == wanted
    assert admit.call_count == 1


async def test_a_query_that_fails_fails_alone(queries: Queries, remote: GrpcRemoteNode) -> None:
    slow, late = remote.query(b"wait", timeout=PATIENCE), remote.query(b"wait", timeout=0.2)
    sent = (b"fail", b"bug", b"cancel", bytes(9 << 20), b"good")
    *errors, good = await asyncio.gather(
        late, *(remote.query(data, timeout=PATIENCE) for data in sent), return_exceptions=True
    )
    assert type(errors.pop(0)) in (DeadlineExceeded, PeerUnreachable)  # perhaps it was not sent
    assert [*map(type, errors)] == [QueryFailed, TransportError, QueryFailed, ProposalTooLarge]
    assert good == b"good"
    queries.finish.set()
    assert await slow == b"wait"


async def test_the_end_of_the_stream_cancels_its_queries(
    queries: Queries, remote: GrpcRemoteNode
) -> None:
    pending = remote.query(b"wait", timeout=PATIENCE)
    await queries.until_waiting(1)
    await remote.close()
    with pytest.raises(PeerUnreachable):  # not OutcomeUnknown: a read can be repeated
        await pending
    await queries.until_waiting(0)


async def test_the_stream_passes_on_only_reads(one: Running, remote: GrpcRemoteNode) -> None:
    """Read-only clients can open it."""
    await remote.query(b"a", timeout=PATIENCE, local=True)
    await remote._queries.ask(b"b", PATIENCE)
    assert one.node.calls == [("query", b"a", False, True), ("query", b"b", False)]
