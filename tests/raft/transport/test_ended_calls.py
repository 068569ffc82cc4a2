"""A call that its caller has ended logs no traceback."""

from __future__ import annotations

import asyncio
import logging

import pytest
from grpc._cython import cygrpc  # type: ignore[attr-defined]  # it has no stub

from raftify.raft.transport.incoming.admission import drop_references


async def test_only_failed_responses_of_a_node_are_not_logged(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """The failure is a rare race in gRPC, so this test does what the task of a call does."""

    async def handler(_requests: object, _context: object) -> None:
        pass

    async def call(name: str, error: Exception, *, is_own: bool) -> None:
        await (drop_references(handler) if is_own else handler)(None, None)
        logging.getLogger(cygrpc.__name__).error(name, exc_info=error)

    await asyncio.gather(
        call("ended", cygrpc.ExecuteBatchError(), is_own=True),
        call("bug", ValueError(), is_own=True),
        call("other server", cygrpc.ExecuteBatchError(), is_own=False),
    )
    assert caplog.messages == ["bug", "other server"]
