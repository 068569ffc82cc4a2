"""The periodic tasks of a node: its tickers, and the check of its log directory.

`run_ticker` calls a list of functions at a fixed interval, such as the `on_tick` methods of the
parts. It does not make up for all ticks that a pause has missed. `watch_log_directory` runs a check
of the storage every 2 s, which detects a deleted or replaced directory.

Both run until they are cancelled, and catch no exception. `RaftNode` starts them, and stops the
node if one of them fails.
"""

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

    After a pause of the process, at most two ticks run at once. If all missed ticks ran, an
    election timeout could pass before the node has read the heartbeats that wait for it.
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
