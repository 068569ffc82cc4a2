"""The process of one member. It is controlled by commands on its standard input.

It has the commands of `chaos/node.py` that the power faults use, and the same exit codes. Unlike
that program, it starts as the programs of users do: with the same call in every situation.
"""

from __future__ import annotations

import argparse
import asyncio
import faulthandler
import json
import logging
import sys
from typing import Any

from examples.support.children import Handler, serve_commands
from raftify import Raft, new_event_loop
from tests.robustness.chaos.exit_codes import exit_code
from tests.robustness.chaos.node import make_config
from tests.robustness.chaos.state_machine import AnyRegisters, create_registers


class Commands:
    """The commands that the parent process can send."""

    def __init__(self, raft: Raft[AnyRegisters]) -> None:
        self._raft = raft
        self._was_ready = False

    def table(self) -> dict[str, Handler]:
        """Return all commands by name."""
        commands = (
            self.state, self.get, self.propose, self.dump,
            self.snapshot, self.routes, self.transfer, self.leave,
        )  # fmt: skip
        return {command.__name__: command for command in commands}

    async def state(self) -> dict[str, object]:
        """Return the report of the node. The first call waits until the node is a member."""
        if not self._was_ready:
            await self._raft.ready()
            self._was_ready = True
        return self._raft.admin.inspect().as_dict()

    async def get(self, key: str, timeout: float) -> str | None:
        """Return the value of a key by a linearizable read; None if it does not exist."""
        await self._raft.read_index(timeout=timeout)
        return self._raft.state_machine().get(key)

    async def propose(self, entry: str, timeout: float) -> str:
        return (await self._raft.propose(_padded(entry).encode(), timeout=timeout)).decode()

    async def dump(self) -> dict[str, Any]:
        """Return `Registers.summary` after all committed entries."""
        await self._raft.read_index()
        return self._raft.state_machine().summary()

    async def snapshot(self) -> None:
        await self._raft.admin.make_snapshot()

    async def routes(self, _routes: dict[str, str]) -> None:
        """Do nothing: machines in network namespaces reach each other directly."""

    async def transfer(self, to: int, timeout: float) -> None:
        await self._raft.admin.transfer_leader(to, timeout=timeout)

    async def leave(self, timeout: float) -> None:
        await self._raft.leave(timeout=timeout)


def _padded(entry: str) -> str:
    """Make some entries of `Write` longer than a page, and a few too long for the tail file."""
    _kind, _client, number, *_ = json.loads(entry)
    if number % 50 == 0:
        return entry + " " * 70_000
    return entry + " " * 9_000 if number % 5 == 0 else entry


async def run(arguments: argparse.Namespace) -> None:
    async with Raft.open(
        create_registers(arguments.data_dir, in_sqlite=arguments.sqlite),
        address=arguments.address,
        cluster=arguments.cluster,
        data_dir=arguments.data_dir,
        config=make_config(json.loads(arguments.settings)),
    ) as raft:
        await serve_commands(Commands(raft).table())


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--address", required=True)
    parser.add_argument("--cluster", nargs="+", required=True)
    parser.add_argument("--data-dir", required=True)
    parser.add_argument("--sqlite", action="store_true", help="keep the state in SQLite")
    parser.add_argument("--settings", default="{}", help="of the Config, as JSON")
    arguments = parser.parse_args()
    # Print a traceback if a C library crashes the interpreter.
    faulthandler.enable()
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        try:
            runner.run(run(arguments))
        except Exception as error:
            logging.getLogger("node").exception("the node failed")
            return exit_code(error)
    return 0


if __name__ == "__main__":
    sys.exit(main())
