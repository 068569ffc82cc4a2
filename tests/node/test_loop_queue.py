"""ReadyLoopQueue: waiting for capacity, deadlines, and dropping messages."""

from __future__ import annotations

import asyncio

from raftify.core.types import Message, MessageType
from raftify.node.loop_queue import ReadyLoopQueue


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
