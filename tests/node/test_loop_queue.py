"""ReadyLoopQueue: waiting for capacity, deadlines, and dropping messages."""

from __future__ import annotations

import asyncio

import pytest

from raftify.api.raft import Raft
from raftify.core.types import Message, MessageType
from raftify.errors import DeadlineExceeded
from raftify.node.loop_queue import ReadyLoopQueue
from raftify.testing.simulation import SimulatedCluster
from tests.support.machines import Tally
from tests.support.simulation import simulated


def heartbeat(from_: int) -> Message:
    return Message(MessageType.HEARTBEAT, to=1, from_=from_, term=1)


async def test_drop_messages_also_drops_messages_that_wait_for_capacity() -> None:
    queue = ReadyLoopQueue(limit=1)
    await queue.put_messages([heartbeat(2)])
    waiting = asyncio.create_task(queue.put_messages([heartbeat(3)]))
    await asyncio.sleep(0)
    assert not waiting.done()
    queue.drop_messages()
    await waiting
    assert list(queue.messages) == []
    await queue.put_messages([heartbeat(4)])
    assert list(queue.messages) == [heartbeat(4)]


async def test_put_message_fails_if_the_queue_is_full_until_the_deadline() -> None:
    queue = ReadyLoopQueue(limit=1)
    await queue.put_messages([heartbeat(2)])
    with pytest.raises(DeadlineExceeded, match=r"full for 0\.01 s"):
        await queue.put_message(heartbeat(3), timeout=0.01)
    assert list(queue.messages) == [heartbeat(2)]


@simulated(2, max_pending_requests=1)
async def test_send_message_has_a_deadline(cluster: SimulatedCluster[Tally]) -> None:
    """Both methods ignored `timeout` and could wait forever while the queue was full."""
    node = cluster.nodes[1]
    message = Message(MessageType.HEARTBEAT_RESPONSE, to=1, from_=2, term=1)

    async def send_while_the_queue_is_full(raft: Raft[Tally]) -> None:
        for send in (raft.send_message, node.runtime.api.send_message):
            # Without a call of `wake`, the message remains in the queue until the next tick.
            node.runtime.context.queue.messages.append(message)
            with pytest.raises(DeadlineExceeded):
                await send(message, timeout=0.001)

    await node.call(send_while_the_queue_is_full)
