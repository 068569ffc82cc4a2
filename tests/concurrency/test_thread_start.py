"""A ThreadWorker in a process that has reached its limit of threads."""

from __future__ import annotations

import asyncio
from threading import Thread
from unittest.mock import patch

import pytest

from raftify.concurrency.threads import ThreadWorker


async def test_calls_wait_until_the_thread_can_start(caplog: pytest.LogCaptureFixture) -> None:
    worker, refusals = ThreadWorker("test"), asyncio.Semaphore(0)

    def refuse(_thread: Thread) -> None:
        refusals.release()
        raise RuntimeError("can't start new thread")

    with patch.object(Thread, "start", refuse):
        calls = [worker.run(str, number) for number in range(2)]
        for _ in range(2):
            await refusals.acquire()
    assert await asyncio.gather(*calls) == ["0", "1"]
    assert [record.levelname for record in caplog.records] == ["WARNING"]
    await worker.close()


async def test_close_cancels_the_calls_that_wait_for_the_thread() -> None:
    worker = ThreadWorker("test")
    with patch.object(Thread, "start", side_effect=RuntimeError):
        call = worker.run(str)
        await worker.close()
    assert call.cancelled()
