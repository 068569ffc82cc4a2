"""Concurrent writes start together."""

import asyncio
from unittest.mock import patch

from raftify.coordination.etcd.call import WriteBatcher


async def test_only_concurrent_writes_wait_and_not_forever() -> None:
    batcher = WriteBatcher()

    async def write() -> None:
        async with batcher:
            pass

    async def start() -> asyncio.Task[None]:
        task = asyncio.create_task(write())
        await asyncio.sleep(0)
        return task

    async with batcher:
        cancelled, first, second = await start(), await start(), await start()
        assert cancelled.cancel()
        assert not first.done()
        await first
        assert second.done()
    assert (await start()).done()


async def test_a_write_waits_for_only_one_throttle() -> None:
    batcher = WriteBatcher()
    with patch.object(asyncio.get_running_loop(), "call_later") as call_later:
        batcher.throttle()
        write = asyncio.create_task(batcher.__aenter__())
        await asyncio.sleep(0)
        assert not write.done()
        call_later.call_args.args[1]()
        batcher.throttle()
    await write
