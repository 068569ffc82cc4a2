"""ReadyLoopQueue: waiting for capacity, deadlines, and dropping messages."""

from __future__ import annotations

import asyncio
from contextvars import ContextVar

import pytest

from raftify.concurrency.tasks import settle
from raftify.core.types import Message, MessageType
from raftify.node.shared.loop_queue import ReadyLoopQueue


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


async def test_a_message_is_processed_at_once_in_the_context_of_the_node() -> None:
    queue = ReadyLoopQueue(limit=9)
    owner = ContextVar("owner", default="node")
    seen: list[tuple[str, int]] = []

    def process() -> None:
        seen.append((owner.get(), len(queue.messages)))
        queue.messages.clear()
        queue.put_persisted(1)  # it must not start a nested iteration

    serving = asyncio.create_task(queue.serve(process))
    await asyncio.sleep(0)
    owner.set("caller")
    await queue.put_messages([heartbeat(2)])
    assert seen == [("node", 0), ("node", 1)]
    queue.put_tick()
    await queue.put_messages([heartbeat(2)])
    await queue.put_messages([heartbeat(3)])
    await asyncio.sleep(0)
    assert seen[2:] == [("node", 2)]
    await settle(serving)
    await queue.put_messages([heartbeat(2)])
    assert len(seen) == 3


async def test_a_failure_reaches_the_node_and_not_the_sender() -> None:
    queue = ReadyLoopQueue(limit=9)

    def process() -> None:
        if queue.messages:
            queue.messages.clear()
            raise KeyError

    serving = asyncio.create_task(queue.serve(process))
    await asyncio.sleep(0)
    await queue.put_messages([heartbeat(2)])
    await queue.put_messages([heartbeat(3)])
    with pytest.raises(KeyError):
        await serving
    assert list(queue.messages) == [heartbeat(3)]
