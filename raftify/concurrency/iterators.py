"""ClosableIterator: lets one task end the wait of another task in an asynchronous iterator."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncGenerator, AsyncIterator
from typing import Generic, TypeVar

from raftify.errors import ConfigError

T = TypeVar("T")


class ClosableIterator(Generic[T]):
    """Iterates over `values`. Unlike a generator, it can be closed while a task waits in it."""

    def __init__(self, values: AsyncIterator[T]) -> None:
        self._values = values
        self._is_closed = False
        #: Exists while a task waits for a value. It has no deadline until `aclose` sets one.
        self._wait: asyncio.Timeout | None = None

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
                value = await anext(self._values)
        except BaseException as error:
            self._wait = None
            await self.aclose()
            if wait.expired() and isinstance(error, TimeoutError):
                raise StopAsyncIteration from None
            raise
        self._wait = None
        return value

    async def aclose(self) -> None:
        """End the iteration, also in a task that waits for the next value."""
        self._is_closed = True
        if self._wait is not None and self._wait.when() is None:
            self._wait.reschedule(-math.inf)
        if self._wait is None and isinstance(self._values, AsyncGenerator):
            await self._values.aclose()
