"""A class with bugs. As a script, it runs a member that reports them to Sentry.

    python buggy.py ADDRESS DATA_DIR thread|child

The variable DSN_IN_SETUP or DSN_AT_IMPORT says where the program configures Sentry and its log.
"""

from __future__ import annotations

import asyncio
import ctypes
import json
import logging
import os
import sys
import traceback
from contextlib import suppress
from datetime import timedelta
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any

from raftify import Config, QueryFailed
from raftify_objects import CommandFailed, Node, State, command, context, effect, query
from raftify_objects.server.node import ServedNode

LOGGER = logging.getLogger("buggy")


def configure(dsn: str) -> None:
    import sentry_sdk  # noqa: PLC0415 - only the script needs it
    from sentry_sdk.integrations.logging import LoggingIntegration  # noqa: PLC0415

    # This is the default of version 2. Version 3 sends no log records unless it is asked to.
    integration = LoggingIntegration(event_level=logging.ERROR)
    sentry_sdk.init(dsn, integrations=[integration], auto_enabling_integrations=False)
    handler = logging.StreamHandler(sys.stdout)
    handler.setFormatter(logging.Formatter("record: %(message)s"))
    LOGGER.addHandler(handler)
    LOGGER.propagate = False


if "DSN_AT_IMPORT" in os.environ:
    configure(os.environ["DSN_AT_IMPORT"])


def set_up_sentry() -> None:
    if "DSN_IN_SETUP" in os.environ:
        configure(os.environ["DSN_IN_SETUP"])


class RecordFile(logging.Handler):
    """Appends each error to the file $RECORDS, as a line of JSON."""

    def emit(self, record: logging.LogRecord) -> None:
        stack = traceback.extract_tb(record.exc_info[2] if record.exc_info else None)
        values = {"text": self.format(record), "stack": [frame.name for frame in stack]}
        with Path(os.environ["RECORDS"]).open("a") as file:
            file.write(json.dumps(vars(record) | values, default=str) + "\n")


RECORD_FILE = RecordFile(logging.ERROR)


def set_up_file() -> None:
    logging.root.addHandler(RECORD_FILE)


class SoldOutError(LookupError):
    pass


@effect(attempts=1)
def charge(card: str) -> None:
    raise ConnectionError(len(card))


@effect(attempts=1, timeout=0.05)
async def wait_for_provider() -> None:
    await asyncio.Event().wait()


class Buggy(State):
    count: int = 0

    @command(raises=(SoldOutError,))
    def buy(self, item: str, card: str = "") -> int:
        if item == "declared":
            raise SoldOutError(item)
        if item == "tea":
            return {"rice": len(card)}["tea"]
        return {"rice": 1}[item]

    @command
    def return_text(self) -> int:
        return "one"  # type: ignore[return-value]

    @query
    def average(self) -> float:
        return 1 / (self.count - self.count)

    @command
    def expire(self) -> None:
        raise SoldOutError("late")

    @command
    def schedule_jobs(self, card: str) -> None:
        context().schedule(timedelta(), Buggy.expire).named("timer")
        context().schedule(timedelta(), charge, card).named("charge")
        context().schedule(timedelta(), wait_for_provider).named("wait")

    @command
    def cancel_timer(self) -> None:
        context().cancel("timer")

    @command(time_limit=0.1)
    def loop(self) -> None:
        while True: pass  # noqa: E701 - one line is one place  # fmt: skip

    @query(time_limit=0.1)
    def loop_in_query(self) -> None:
        while True: pass  # noqa: E701  # fmt: skip

    @command
    def crash(self) -> None:
        ctypes.string_at(0)

    @command
    def log_group(self) -> None:
        try:
            try:
                raise SoldOutError("tea")
            except SoldOutError as error:
                error.add_note("in the basket")
                raise ExceptionGroup("all", [KeyError("a"), OSError(2, "no file")]) from error
        except ExceptionGroup:
            LOGGER.exception("the order has failed")


async def main(address: str, directory: str, mode: str) -> None:
    set_up_sentry()
    card = "".join(reversed("terces"))  # the source lines in an event must not have it
    config = Config(tick_interval=0.01)
    create: Any = partial(ServedNode, setup=set_up_sentry) if mode == "child" else Node
    async with create(
        Buggy,
        address=address,
        cluster=address,
        data_dir=directory,
        config=config,
    ) as node:
        # This comes first, because a killed child loses its unsent events.
        with suppress(CommandFailed):
            await node.call(Buggy.loop)
        for _ in range(2):
            with suppress(CommandFailed):
                await node.call(Buggy.buy, "tea", card)
        with suppress(QueryFailed):
            await node.read(Buggy.average)
        await node.call(Buggy.log_group)
        await node.call(Buggy.schedule_jobs, card)
        await asyncio.to_thread(sys.stdin.readline)


if __name__ == "__main__":
    # A child cannot import a class of `__main__`, so use this file as a module.
    asyncio.run(import_module("buggy").main(*sys.argv[1:]))
