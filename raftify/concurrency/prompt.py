"""Two ways to continue a coroutine at once, and not in the next iteration of the event loop.

A node shares the event loop of its program. In a busy web server, each iteration has a millisecond
of other work. `Future.set_result` and `Event.set` only schedule the waiting task, so each step of a
write would cost that millisecond.

- A `PromptFuture` resumes its waiting task inside `finish`. asyncio allows that only from a plain
  callback, because one task cannot run inside another.
- A `Pump` serves the other case: a task has learned of an event, and another coroutine must react.
  That coroutine has no task, so any code can resume it. For example, the task that has read an
  append also writes the response to the stream.

Invariants:

- The coroutine of a `Pump` awaits only futures and its pump. It has no task that could be
  cancelled, so it must not use `asyncio.timeout`.
- Its steps never nest, and its exceptions reach the caller of `run`, not that of `wake`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Generator
from contextvars import Context, copy_context
from typing import Any, Self, TypeVar

T = TypeVar("T")


class PromptFuture(asyncio.Future[T]):
    """A future whose `finish` runs the first callback at once. The others run as usual."""

    _first: tuple[Callable[[Any], object], Context] | None = None

    def add_done_callback(
        self, callback: Callable[[Self], object], /, *, context: Context | None = None
    ) -> None:
        super().add_done_callback(callback, context=context)
        if self._first is None and not self.done():
            self._first = callback, copy_context() if context is None else context

    def finish(self, result: Any = None, error: BaseException | None = None) -> None:
        """Set the result, unless the future is cancelled. A task must not call this method."""
        first, self._first = self._first, None
        if self.done():
            return
        is_waiting = first is not None and self.remove_done_callback(first[0])
        if error is None:
            self.set_result(result)
        else:
            self.set_exception(error)
        if first is not None and is_waiting:
            callback, context = first
            context.run(callback, self)


class Pump:
    """Runs a coroutine without a task. After `await pump`, it continues inside the next `wake`."""

    def __init__(self) -> None:
        #: Continues the coroutine while it awaits this object.
        self._idle: Callable[[], None] | None = None

    def __await__(self) -> Generator[Self, None, None]:
        yield self

    def wake(self) -> None:
        """Continue the coroutine now if it awaits this object."""
        if (step := self._idle) is not None:
            self._idle = None
            step()

    async def run(self, work: Coroutine[Any, None, None]) -> None:
        """Wait for the end of `work`, and raise its exception. A cancellation closes `work`."""
        end: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        awaited: Any = None

        def step(_: object = None) -> None:
            nonlocal awaited
            if end.done():
                return
            try:
                awaited = work.send(None)
                if awaited is self:
                    self._idle = step
                else:
                    awaited.add_done_callback(step)
            except StopIteration:
                end.set_result(None)
            except asyncio.CancelledError:
                end.cancel()
            except BaseException as error:  # noqa: BLE001 - passed to the caller of `run`
                end.set_exception(error)

        try:
            step()
            await end
        finally:
            self._idle = None
            # As a task would. Otherwise asyncio would log an exception of that future.
            if asyncio.isfuture(awaited) and not awaited.cancel() and not awaited.cancelled():
                awaited.exception()
            work.close()
