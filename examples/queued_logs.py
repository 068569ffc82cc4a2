"""Logging that never blocks a node. Call `start_logging` in place of `logging.basicConfig`.

Another process usually reads the standard error of a program, such as a log collector. If that
process stops reading, the next write blocks. A node then freezes at its next log line, and cannot
even stop cleanly. Here the node only puts each line into a queue, and a separate thread writes it.
If the queue is full, lines are dropped and counted.
"""

import atexit
import contextlib
import logging
import os
import queue
import sys
import time
from logging.handlers import QueueHandler, QueueListener

lines: queue.Queue[logging.LogRecord] = queue.Queue(10_000)


class DroppingHandler(QueueHandler):
    dropped = 0

    def enqueue(self, record: logging.LogRecord) -> None:
        if lines.full():
            self.dropped += 1
            return
        if self.dropped:
            record.msg = f"dropped {self.dropped} log lines\n{record.msg}"
            self.dropped = 0
        lines.put_nowait(record)


class Writer(QueueListener):
    def handle(self, record: logging.LogRecord) -> None:
        # A blocked StreamHandler would hold locks that Python needs at its exit.
        with contextlib.suppress(OSError):
            os.write(2, f"{record.msg}\n".encode(errors="replace"))


def start_logging() -> None:
    logging.basicConfig(level=logging.INFO, handlers=[DroppingHandler(lines)])
    Writer(lines).start()
    # Gives the thread time for the last lines. `Writer.stop` would wait without a limit.
    atexit.register(time.sleep, 0.2)
    # Python would write the traceback of a failed node directly, and could then never exit.
    sys.excepthook = lambda _, error, __: logging.getLogger().critical("failed", exc_info=error)
