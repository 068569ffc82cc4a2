"""The limits of the arguments `ttl` and `wait`, and the deadline of a wait."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Final

from raftify.errors import ConfigError, WaitTimeout
from raftify.errors.arguments import MAX_SECONDS, short_repr

#: The shortest TTL in seconds.
MIN_TTL: Final = 0.1


def check_seconds(
    name: str, value: object, minimum: float = 0, maximum: float = MAX_SECONDS
) -> float:
    """Return the argument `name`, or raise ConfigError if it is not a valid number of seconds."""
    is_bool = isinstance(value, bool)
    if is_bool or not isinstance(value, int | float) or not minimum <= value <= maximum:
        raise ConfigError(
            f"{name} must be {minimum} to {maximum:.0f} seconds, not {short_repr(value)}"
        )
    return value


class WaitLimit:
    """The deadline of an argument `wait`, which starts now. None means no deadline.

    It limits only the waits for other clients, not the requests between them. So `wait=0` allows
    one attempt. `problem` begins the message of WaitTimeout.
    """

    def __init__(self, wait: float | None, problem: str) -> None:
        self._deadline = None if wait is None else asyncio.get_running_loop().time() + wait
        self._message = f"{problem} within {wait} s"

    async def sleep(self, seconds: float) -> None:
        """Sleep at most until the deadline, so that a last attempt can follow."""
        with suppress(WaitTimeout):
            async with self.applied():
                await asyncio.sleep(seconds)

    @asynccontextmanager
    async def applied(self) -> AsyncIterator[None]:
        """Raise WaitTimeout if the deadline has passed, or when it passes during the block."""
        if self._deadline is not None and self._deadline <= asyncio.get_running_loop().time():
            raise WaitTimeout(self._message)
        try:
            async with asyncio.timeout_at(self._deadline):
                yield
        except TimeoutError:
            raise WaitTimeout(self._message) from None
