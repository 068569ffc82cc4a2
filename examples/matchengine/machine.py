"""The replicated state machine. It passes commands to the engine, and encodes their results."""

from __future__ import annotations

from typing import BinaryIO

from examples.matchengine.engine.limits import Limits
from examples.matchengine.engine.matching import Engine
from examples.matchengine.engine.orders import Command, EngineEntry
from examples.matchengine.engine.snapshots import read_engine, write_engine
from examples.matchengine.queries import handle_query
from raftify import RejectEntry, StreamingStateMachine
from raftify.state_machine import BinaryWriter


class MatchMachine(StreamingStateMachine):
    """A replicated matching engine. `limits` must be the same on all nodes.

    `apply` is a coroutine, so it runs on the event loop. A plain function would run on a thread,
    which takes longer for each entry.
    """

    entry_type = EngineEntry

    def __init__(self, limits: Limits | None = None) -> None:
        self.engine = Engine(limits)

    def __repr__(self) -> str:
        engine = self.engine
        return (
            f"MatchMachine({engine.sequence} orders, {engine.open_orders} open, "
            f"{engine.trades.last} trades, {len(engine.books)} symbols)"
        )

    async def apply(self, command: Command) -> bytes:
        return self.engine.execute(command).encode()

    async def query(self, data: bytes) -> bytes:
        try:
            return handle_query(self.engine, data)
        except ValueError as error:  # the caller gets only the text of a RejectEntry
            raise RejectEntry(str(error)) from error

    # These are plain functions, so they run on a thread. No entry is applied in the meantime.

    def write_snapshot(self, file: BinaryWriter) -> None:
        write_engine(self.engine, file)

    def read_snapshot(self, file: BinaryIO) -> None:
        self.engine = read_engine(file, self.engine.limits)
