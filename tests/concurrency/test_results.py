"""`set_results` has the effects of `Future.set_result`."""

import asyncio
import contextvars

import pytest

from raftify.concurrency.tasks import PromptFuture, set_results

pytestmark = pytest.mark.real

NAME = contextvars.ContextVar("name")


def new_futures(count):
    return [asyncio.get_running_loop().create_future() for _ in range(count)]


async def test_the_tasks_continue_later_in_their_order_and_context():
    seen = []

    async def wait(name, future):
        NAME.set(name)
        seen.append((await future, NAME.get()))

    first, second, unused = futures = new_futures(3)
    waits = {"b": second, "a": first, "c": second}
    tasks = [asyncio.create_task(wait(*each)) for each in waits.items()]
    await asyncio.sleep(0)
    set_results(futures, [1, 2, 3])
    assert (seen, unused.result()) == ([], 3)
    await asyncio.sleep(0)
    assert seen == [(1, "a"), (2, "b"), (2, "c")]
    await asyncio.gather(*tasks)


async def test_a_task_that_is_cancelled_before_it_continues_ends():
    async def wait(future):
        return await future

    futures = new_futures(2)
    cancelled, other = (asyncio.create_task(wait(future)) for future in futures)
    await asyncio.sleep(0)
    set_results(futures, [1, 2])
    cancelled.cancel()
    assert await other == 2
    assert cancelled.cancelled()


async def test_a_callback_that_raises_is_reported_and_stops_no_other():
    loop = asyncio.get_running_loop()
    errors, done = [], asyncio.Event()
    before = loop.get_exception_handler()
    loop.set_exception_handler(lambda _, context: errors.append(type(context["exception"])))
    futures = new_futures(2)
    futures[0].add_done_callback(lambda _: 1 / 0)
    futures[1].add_done_callback(lambda _: done.set(), context=None)
    set_results(futures, [1, 2])
    await done.wait()
    loop.set_exception_handler(before)
    assert errors == [ZeroDivisionError]


async def test_the_callback_of_a_subclass_runs_once():
    future, seen = PromptFuture(), []
    future.add_done_callback(lambda done: seen.append(done.result()))
    set_results([future], [1])
    await asyncio.sleep(0)
    assert seen == [1]
