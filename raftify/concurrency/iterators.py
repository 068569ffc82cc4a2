"""ClosableIterator: lets one task end the wait of another task in an asynchronous iterator."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncGenerator, AsyncIterator
from typing import Generic, Self, TypeVar

from raftify.errors import ConfigError, RaftifyError

T = TypeVar("T")


class ClosableIterator(Generic[T]):
    """Iterates over `values`. Unlike a generator, it can be closed while a task waits in it."""

    def __init__(self, values: AsyncIterator[T]) -> None:
        self._values = values
        self._is_closed = False
        #: Exists while a task waits for a value. It has no deadline until `_interrupt` sets one.
        self._wait: asyncio.Timeout | None = None
        #: The error that the interrupted task raises. With None, its iteration ends normally.
        self._error: RaftifyError | None = None

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T:
        if self._is_closed:
            # If `aclose` was called just when a value arrived, `_values` is still open.
            await self.aclose()
            raise StopAsyncIteration
        if self._wait is not None:
            raise ConfigError("another task or thread waits in this watch: use one for each")
        self._wait = wait = asyncio.timeout(None)
        try:
            async with wait:
                value = await self._next()
        except BaseException as error:
            self._wait = None
            await self.aclose()
            if wait.expired() and isinstance(error, TimeoutError):
                raise self._error or StopAsyncIteration from None
            raise
        self._wait = self._error = None
        return value

    async def _next(self) -> T:
        return await anext(self._values)

    def _interrupt(self, error: RaftifyError | None) -> None:
        """End the wait of the task in `__anext__`, if there is one, by expiring its timeout."""
        if self._wait is not None and self._wait.when() is None:
            self._error = error
            self._wait.reschedule(-math.inf)

    async def aclose(self) -> None:
        """End the iteration, also in a task that waits for the next value."""
        self._is_closed = True
        self._interrupt(None)
        if self._wait is None and isinstance(self._values, AsyncGenerator):
            await self._values.aclose()
