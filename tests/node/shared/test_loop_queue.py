"""ReadyLoopQueue: waiting for capacity, deadlines, and dropping messages."""

from __future__ import annotations

import asyncio
from contextvars import ContextVar
from unittest.mock import Mock

import pytest

from raftify.concurrency.tasks import settle
from raftify.core.types import Message, MessageType
from raftify.node.shared.queue import ReadyLoopQueue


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


class Interrupt(BaseException):
    """Like KeyboardInterrupt, which would end pytest."""


@pytest.mark.parametrize("error", [KeyError, Interrupt])
async def test_a_failure_reaches_the_node_and_not_the_sender(error: type[BaseException]) -> None:
    queue = ReadyLoopQueue(limit=9)

    def process() -> None:
        if queue.messages:
            queue.messages.clear()
            raise error

    serving = asyncio.create_task(queue.serve(process))
    await asyncio.sleep(0)
    await queue.put_messages([heartbeat(2)])
    await queue.put_messages([heartbeat(3)])
    with pytest.raises(error):
        await serving
    assert list(queue.messages) == [heartbeat(3)]


async def test_a_stop_cancels_the_scheduled_iteration() -> None:
    queue, process = ReadyLoopQueue(limit=9), Mock()
    serving = asyncio.create_task(queue.serve(process))
    await asyncio.sleep(0)
    queue.put_tick()
    await settle(serving)
    assert process.call_count == 1


async def test_a_flood_of_six_peers_shares_one_budget_in_each_iteration() -> None:
    queue, steps = ReadyLoopQueue(limit=99), []

    def process() -> None:
        if queue.messages:
            steps.append(queue.messages.popleft())
            queue.wake()  # as `ReadyLoop` does at the end of its budget

    serving = asyncio.create_task(queue.serve(process))
    await asyncio.sleep(0)
    for peer in range(2, 8):
        await queue.put_messages([heartbeat(peer)] * 10)
    assert len(steps) == 1
    await asyncio.sleep(0)
    assert len(steps) == 2
    await settle(serving)
