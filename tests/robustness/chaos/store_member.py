"""The process of one member of any store. It is controlled by commands on its standard input.

It has the commands of `chaos/node.py` that the power faults use, and the same exit codes. Unlike
that program, it starts as the programs of users do: with the same call in every situation.
"""

from __future__ import annotations

import argparse
import asyncio
import base64
import faulthandler
import hashlib
import json
import logging
import sys
from collections.abc import Awaitable
from typing import Any, TypeVar

from examples.support.children import Handler, serve_commands
from raftify import new_event_loop
from raftify.errors import DeadlineExceeded
from tests.robustness.chaos.exit_codes import exit_code
from tests.robustness.chaos.node import make_config
from tests.robustness.chaos.stores import OpenStore, Request, Store, open_state_machine

T = TypeVar("T")


class Commands:
    """The commands that the parent process can send."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._raft = store.raft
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
        return await _within(timeout, self._store.get(key))

    async def propose(self, entry: str, timeout: float) -> str:
        return json.dumps(await _within(timeout, self._store.write(Request(*json.loads(entry)))))

    async def dump(self) -> dict[str, Any]:
        """Return a digest of the state, and how often each write was applied."""
        data, counts = await self._store.dump()
        sorted_counts = sorted(counts.items())
        times: dict[str, bytearray] = {}
        for (client, number), count in sorted_counts:
            of_client = times.setdefault(client, bytearray())
            of_client += bytes(number - len(of_client)) + bytes([count])
        return {
            "digest": hashlib.sha256(repr((data, sorted_counts)).encode()).hexdigest(),
            "times": {client: base64.b64encode(t).decode() for client, t in times.items()},
        }

    async def snapshot(self) -> None:
        await self._raft.admin.make_snapshot()

    async def routes(self, _routes: dict[str, str]) -> None:
        """Do nothing: machines in network namespaces reach each other directly."""

    async def transfer(self, to: int, timeout: float) -> None:
        await self._raft.admin.transfer_leader(to, timeout=timeout)

    async def leave(self, timeout: float) -> None:
        await self._raft.leave(timeout=timeout)


async def _within(timeout: float, call: Awaitable[T]) -> T:
    try:
        async with asyncio.timeout(timeout) as limit:
            return await call
    except TimeoutError:
        if not limit.expired():
            raise
        raise DeadlineExceeded(f"no result within {timeout:g} s") from None


async def run(open_store: OpenStore, arguments: argparse.Namespace) -> None:
    async with open_store(
        address=arguments.address,
        cluster=arguments.cluster,
        data_dir=arguments.data_dir,
        config=make_config(json.loads(arguments.settings)),
    ) as store:
        await serve_commands(Commands(store).table())


def main(open_store: OpenStore) -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--address", required=True)
    parser.add_argument("--cluster", nargs="+", required=True)
    parser.add_argument("--data-dir", required=True)
    parser.add_argument("--settings", default="{}", help="of the Config, as JSON")
    arguments = parser.parse_args()
    # Print a traceback if a C library crashes the interpreter.
    faulthandler.enable()
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        try:
            runner.run(run(open_store, arguments))
        except Exception as error:
            logging.getLogger("node").exception("the node failed")
            return exit_code(error)
    return 0


if __name__ == "__main__":
    sys.exit(main(open_state_machine))
