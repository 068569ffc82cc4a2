"""Logs a warning while a port has reached its limit of connections.

gRPC closes each further connection at once, and tells neither the program nor the caller why. It
does not show its connections either. So this module counts them in the kernel's table of sockets,
which only Linux has. The count includes the same port at other addresses of the machine.
"""

from __future__ import annotations

import asyncio
import logging
import re
from contextlib import suppress
from pathlib import Path
from typing import Final

from raftify.config import Config
from raftify.transport.connection.channel import max_connections

#: Seconds between two counts, and from a warning to the next count.
_CHECK_INTERVAL: Final = 2.0
_WARNING_INTERVAL: Final = 60.0


async def warn_at_limit(port: int, config: Config, logger: logging.Logger) -> None:
    """Log a warning regularly while `port` is at its limit. Runs until it is cancelled."""
    limit = max_connections(config)
    while True:
        await asyncio.sleep(_CHECK_INTERVAL)
        # The count fails without /proc, or if the process cannot open a file or start a thread.
        with suppress(OSError, RuntimeError):
            if await asyncio.to_thread(_has_connections, port, limit):
                text = "port %d has reached its limit of %d connections; see `max_connections`"
                logger.warning(text, port, limit)
                await asyncio.sleep(_WARNING_INTERVAL)


def _has_connections(port: int, count: int) -> bool:
    """Return True if at least `count` connections to the local `port` are established."""
    if len(list(Path("/proc/self/fd").iterdir())) < count:
        return False  # the usual case, which need not read the table
    rows = "".join(table.read_text() for table in Path("/proc/self/net").glob("tcp*"))
    # A row has the local address, the remote address and the state. 01 means established.
    return len(re.findall(rf":{port:04X} \S+ 01 ", rows)) >= count
