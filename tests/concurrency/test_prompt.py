"""Continuing a coroutine without a further iteration of the event loop."""

from __future__ import annotations

import asyncio

import pytest

from raftify.concurrency.tasks import PromptFuture, Pump, settle


async def test_the_first_waiter_of_a_prompt_future_continues_inside_finish() -> None:
    future: PromptFuture[int] = PromptFuture()
    events: list[object] = []

    async def wait(name: str) -> None:
        events.append((name, await future))

    def finish() -> None:
        future.finish(7)
        events.append("finished")

    tasks = [asyncio.create_task(wait(name)) for name in "ab"]
    asyncio.get_running_loop().call_soon(finish)
    await asyncio.gather(*tasks)
    assert events == [("a", 7), "finished", ("b", 7)]


async def test_a_prompt_future_does_not_run_a_removed_callback() -> None:
    future: PromptFuture[int] = PromptFuture()
    calls: list[object] = []
    future.add_done_callback(calls.append)
    future.remove_done_callback(calls.append)
    asyncio.get_running_loop().call_soon(future.finish, 7)
    assert await future == 7
    assert calls == []


async def test_a_pump_continues_inside_wake_unless_it_awaits_a_future() -> None:
    pump = Pump()
    write: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    steps: list[str] = []

    async def work() -> None:
        await pump
        steps.append("woken")
        await write

    running = asyncio.create_task(pump.run(work()))
    await asyncio.sleep(0)
    pump.wake()
    pump.wake()
    assert steps == ["woken"]
    write.set_exception(KeyError())
    with pytest.raises(KeyError):
        await running


async def test_a_cancelled_pump_is_not_continued() -> None:
    pump = Pump()
    steps: list[str] = []

    async def work() -> None:
        await pump
        steps.append("woken")

    running = asyncio.create_task(pump.run(work()))
    await asyncio.sleep(0)
    running.cancel()
    pump.wake()
    await settle(running)
    assert steps == []


async def test_a_caller_that_is_cancelled_while_its_thread_ends_gets_only_that() -> None:
    future: PromptFuture[int] = PromptFuture()
    waiting = asyncio.ensure_future(asyncio.wait_for(future, 60))
    await asyncio.sleep(0)
    loop = asyncio.get_running_loop()
    loop.call_soon(future.cancel)
    loop.call_soon(future.finish, 7)
    with pytest.raises(asyncio.CancelledError):
        await waiting


async def test_a_prompt_future_outlives_a_wait_with_a_timeout() -> None:
    future: PromptFuture[int] = PromptFuture()
    assert await asyncio.wait([future], timeout=0) == (set(), {future})
    asyncio.get_running_loop().call_soon(future.finish, 7)
    assert await future == 7


async def test_a_cancelled_pump_cancels_the_future_that_it_awaits() -> None:
    write: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    async def work() -> None:
        await write

    running = asyncio.create_task(Pump().run(work()))
    await asyncio.sleep(0)
    await settle(running)
    assert write.cancelled()
