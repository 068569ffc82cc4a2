"""`SimulatedLoop`: virtual time, and processes that are killed, frozen, or have wrong clocks."""

from __future__ import annotations

import asyncio
import contextvars
import gc
import sys
import time
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from typing import Any

import pytest

from raftify.testing.simulation.loop import Deadlock, SimulatedLoop
from tests.support.simulation import virtual_time


def run(make: Callable[[SimulatedLoop], Coroutine[Any, Any, None]]) -> SimulatedLoop:
    loop = SimulatedLoop()
    try:
        loop.run_until_complete(make(loop))
    finally:
        loop.close()
    return loop


def test_time_jumps_to_the_next_timer() -> None:
    seen: list[float] = []

    async def main(loop: SimulatedLoop) -> None:
        await asyncio.sleep(86_400)
        seen.append(loop.time())
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(5):
                await asyncio.Event().wait()
        seen.append(loop.time())

    began = time.monotonic()
    run(main)
    assert seen == [86_400, 86_405]
    assert time.monotonic() - began < 60


def test_a_deadlock_is_detected() -> None:
    async def main(_: SimulatedLoop) -> None:
        await asyncio.Event().wait()

    with pytest.raises(Deadlock, match="deadlock"):
        run(main)


@pytest.mark.slow
def test_an_endless_loop_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(f"{SimulatedLoop.__module__}.MAX_CALLBACKS_PER_INSTANT", 1000)

    async def main(_: SimulatedLoop) -> None:
        while True:  # noqa: ASYNC110 - the endless loop under test
            await asyncio.sleep(0)

    with pytest.raises(Deadlock, match="endless loop"):
        run(main)


@asynccontextmanager
async def logged_exit(log: list[str]) -> AsyncIterator[None]:
    try:
        yield
    finally:
        log.append("context exited")


async def log_every_exit(log: list[str]) -> None:
    """Log each step, and every way in which a coroutine can end, except a kill."""
    try:
        async with logged_exit(log):
            while True:
                log.append("step")
                await asyncio.sleep(1)
    except BaseException as error:
        log.append(f"caught {type(error).__name__}")
        raise
    finally:
        log.append("finally")


def test_a_killed_process_runs_no_finally_and_no_except() -> None:
    log: list[str] = []
    at_the_end: list[str] = []

    async def main(loop: SimulatedLoop) -> None:
        process = loop.process("p")
        process.run(lambda: loop.create_task(log_every_exit(log)))
        await asyncio.sleep(2.5)
        loop.kill(process)
        await asyncio.sleep(10)
        at_the_end.extend(log)

    run(main)
    assert at_the_end == ["step"] * 3


@pytest.mark.slow
def test_nested_finally_blocks_that_await_end_silently(monkeypatch: pytest.MonkeyPatch) -> None:
    """Python reported "coroutine ignored GeneratorExit", which fails a strict test."""
    errors: list[object] = []
    monkeypatch.setattr(sys, "unraisablehook", errors.append)

    async def nested(depth: int) -> None:
        try:
            await (nested(depth - 1) if depth else asyncio.sleep(10))
        finally:
            await (nested(depth - 1) if depth else asyncio.sleep(10))

    async def main(loop: SimulatedLoop) -> None:
        process = loop.process("p")
        process.run(lambda: loop.create_task(nested(2)))
        await asyncio.sleep(1)
        loop.kill(process)

    run(main)
    gc.collect()
    assert errors == []


def test_a_task_with_a_new_context_is_killed_with_its_process() -> None:
    log: list[str] = []

    async def main(loop: SimulatedLoop) -> None:
        process = loop.process("p")
        process.run(lambda: loop.create_task(log_every_exit(log), context=contextvars.Context()))
        await asyncio.sleep(2.5)
        loop.kill(process)
        await asyncio.sleep(10)
        assert log == ["step"] * 3

    run(main)


def test_a_process_that_kills_itself_runs_until_its_next_await() -> None:
    log: list[str] = []
    at_the_end: list[str] = []

    async def main(loop: SimulatedLoop) -> None:
        process = loop.process("p")

        async def kill_itself() -> None:
            try:
                loop.kill(process)
                log.append("before await")
                await asyncio.sleep(0)
                log.append("after await")
            finally:
                log.append("finally")

        process.run(lambda: loop.create_task(kill_itself()))
        await asyncio.sleep(1)
        at_the_end.extend(log)

    run(main)
    assert at_the_end == ["before await"]


@pytest.mark.parametrize("callbacks", range(8))
def test_a_crash_can_happen_at_every_await(callbacks: int) -> None:
    log: list[int] = []

    async def main(loop: SimulatedLoop) -> None:
        process = loop.process("p")

        async def count() -> None:
            for at in range(100):
                log.append(at)
                await asyncio.sleep(0)

        loop.crash_after(process, callbacks, lambda: loop.kill(process))
        process.run(lambda: loop.create_task(count()))
        await asyncio.sleep(1)

    run(main)
    assert log == list(range(callbacks))


def test_callbacks_of_a_frozen_process_run_in_order_after_resume() -> None:
    log: list[tuple[str, float]] = []

    async def main(loop: SimulatedLoop) -> None:
        process = loop.process("p")

        async def tick(name: str, seconds: float) -> None:
            await asyncio.sleep(seconds)
            log.append((name, loop.time()))

        for name, seconds in (("c", 3.0), ("a", 1.0), ("b", 2.0), ("d", 9.0)):
            process.run(lambda n=name, s=seconds: loop.create_task(tick(n, s)))
        await asyncio.sleep(0)  # lets the tasks set their timers
        loop.freeze(process)
        await asyncio.sleep(5)
        assert log == []
        loop.resume(process)
        await asyncio.sleep(5)

    run(main)
    # The clock continued during the freeze, as it does after SIGSTOP.
    assert log == [("a", 5.0), ("b", 5.0), ("c", 5.0), ("d", 9.0)]


def test_each_process_has_its_own_clock() -> None:
    log: list[tuple[float, float]] = []

    async def main(loop: SimulatedLoop) -> None:
        process = loop.process("p")

        async def tick() -> None:
            while True:
                await asyncio.sleep(1)
                log.append((loop.now, loop.time()))

        process.run(lambda: loop.create_task(tick()))
        await asyncio.sleep(1.5)
        loop.set_clock(process, rate=2.0)  # twice as fast: the current timer fires earlier
        await asyncio.sleep(1)
        loop.set_clock(process, rate=0.5, jump=10)  # the current timer fires immediately
        await asyncio.sleep(2)

    run(main)
    assert log == [(1.0, 1.0), (1.75, 2.0), (2.25, 3.0), (2.5, 13.5), (4.5, 14.5)]


@pytest.mark.slow
def test_a_task_that_is_collected_after_the_run_is_no_error() -> None:
    async def leave_a_task(loop: SimulatedLoop) -> None:
        loop.create_task(asyncio.Event().wait())
        await asyncio.sleep(1)

    loop = SimulatedLoop()
    loop.run_until_complete(leave_a_task(loop))
    gc.collect()
    loop.close()
    assert loop.unhandled_errors == []


def test_unhandled_errors_are_recorded() -> None:
    async def main(loop: SimulatedLoop) -> None:
        loop.call_soon(lambda: 1 / 0)
        await asyncio.sleep(1)

    loop = run(main)
    assert len(loop.unhandled_errors) == 1
    assert "ZeroDivisionError" in loop.unhandled_errors[0]


def test_to_thread_runs_on_the_event_loop() -> None:
    seen: list[int] = []

    async def main(_: SimulatedLoop) -> None:
        seen.append(await asyncio.to_thread(lambda: 5))
        with pytest.raises(ZeroDivisionError):
            await asyncio.to_thread(lambda: 1 / 0)

    run(main)
    assert seen == [5]


def test_a_task_group_cancels_its_tasks_in_the_same_order_in_each_run() -> None:
    orders: list[list[int]] = []
    #: Keeps the tasks of all runs alive, so that each run has other memory addresses.
    tasks: list[asyncio.Task[None]] = []

    async def wait(number: int) -> None:
        try:
            await asyncio.sleep(10)
        finally:
            orders[-1].append(number)

    @virtual_time
    async def run() -> None:
        orders.append([])
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(1), asyncio.TaskGroup() as group:
                tasks.extend(group.create_task(wait(number)) for number in range(30))

    run()
    run()
    assert orders[0] == orders[1]
