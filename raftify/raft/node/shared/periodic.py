"""The periodic tasks of a node: its tickers, and the check of its log directory."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Final

from raftify.concurrency.threads import SerialExecutor

#: Seconds between two checks of the log directory. Each makes two system calls.
_DIRECTORY_CHECK_INTERVAL: Final = 2.0


async def run_ticker(
    interval: float,
    calls: Sequence[Callable[[], None]],
    on_delay: Callable[[float], None] = lambda _: None,
) -> None:
    """Call each of `calls` every `interval` seconds, until cancelled.

    Ticks that were missed while the process was paused are skipped. If they all ran afterwards,
    an election timeout could pass before the node has read the heartbeats that wait for it.
    `on_delay` gets the seconds by which each tick is late.
    """
    loop = asyncio.get_running_loop()
    due = loop.time() + interval
    while True:
        await asyncio.sleep(max(due - loop.time(), 0))
        on_delay(max(loop.time() - due, 0))
        for call in calls:
            call()
        due = max(due + interval, loop.time())


async def watch_log_directory(check: Callable[[], None], worker: SerialExecutor) -> None:
    """Call `check` regularly on the storage thread; raise the StorageError that it raises.

    Another program may delete or replace the log directory of a running node.
    """
    while True:
        await asyncio.sleep(_DIRECTORY_CHECK_INTERVAL)
        await worker.run(check)
