"""The process of one node. It is controlled by commands on its standard input.

The node bootstraps a cluster, joins the one at --peer-addr, or resumes with the data in its
directory. The process exits when the node stops. `tests/robustness/chaos/exit_codes.py` defines the
exit codes.
"""

from __future__ import annotations

import argparse
import asyncio
import faulthandler
import gc
import json
import logging
import sys
import threading
from typing import Any
from unittest.mock import patch

from examples.support.children import Handler, serve_commands
from raftify import ClusterJoinTicket, Config, Raft, new_event_loop
from raftify.core.config import RaftConfig
from raftify.errors import RaftifyError
from raftify.storage.lmdb import LmdbStorage
from tests.robustness.chaos.exit_codes import NotJoined, exit_code
from tests.robustness.chaos.node_parts import RoutedTransport, StallingStorage
from tests.robustness.chaos.state_machine import AnyRegisters, StoredRegisters, create_registers

logger = logging.getLogger("node")
#: Timeout for requesting an id, and again for joining. Both together are shorter than the timeout
#: of the parent process (`RECOVERY_TIMEOUT`).
_JOIN_TIMEOUT = 25.0


def make_config(settings: dict[str, Any]) -> Config:
    """Return a config with an election timeout of 0.5 to 1 s, modified by `settings`."""
    defaults: dict[str, Any] = {"tick_interval": 0.05, "lmdb_map_size": 1 << 30, "insecure": True}
    return Config(
        raft_config=RaftConfig(election_tick=10, heartbeat_tick=2), **{**defaults, **settings}
    )


def used_pages(storage: LmdbStorage) -> int:
    """Return the number of LMDB pages in use, without free pages."""
    environment = storage._env
    with environment.reading() as txn:
        return sum(
            stat["branch_pages"] + stat["leaf_pages"] + stat["overflow_pages"]
            for stat in (txn.stat(environment.log_db), txn.stat(environment.meta_db))
        )


class Commands:
    """The commands that the parent process can send."""

    def __init__(
        self, raft: Raft[AnyRegisters], storage: StallingStorage, transport: RoutedTransport
    ) -> None:
        self._raft = raft
        self._storage = storage
        self._transport = transport

    def table(self) -> dict[str, Handler]:
        """Return all commands by name."""
        commands = (
            self.state, self.vitals, self.get, self.propose, self.dump,
            self.stall, self.routes, self.transfer, self.leave,
        )  # fmt: skip
        return {command.__name__: command for command in commands}

    async def state(self) -> dict[str, object]:
        return self._raft.admin.inspect().as_dict()

    async def vitals(self) -> dict[str, int]:
        """Return metrics that show leaks and can only be measured inside the process."""
        return {
            "tasks": len(asyncio.all_tasks()),
            "python_threads": threading.active_count(),
            "objects": len(gc.get_objects()),
            "log_pages": used_pages(self._storage),
        }

    async def get(self, key: str, timeout: float) -> str | None:
        """Return the value of a key by a linearizable read; None if it does not exist."""
        if isinstance(self._raft.state_machine(), StoredRegisters):
            value: str | None = json.loads(await self._raft.query(key.encode(), timeout=timeout))
            return value
        await self._raft.read_index(timeout=timeout)
        return self._raft.state_machine().get(key)

    async def propose(self, entry: str, timeout: float) -> str:
        return (await self._raft.propose(entry.encode(), timeout=timeout)).decode()

    async def dump(self) -> dict[str, Any]:
        return self._raft.state_machine().summary()

    async def stall(self, stalled: bool) -> None:
        if stalled:
            self._storage.flowing.clear()
        else:
            self._storage.flowing.set()

    async def routes(self, routes: dict[str, str]) -> None:
        self._transport.set_routes(routes)

    async def transfer(self, to: int, timeout: float) -> None:
        await self._raft.admin.transfer_leader(to, timeout=timeout)

    async def leave(self, timeout: float) -> None:
        await self._raft.leave(timeout=timeout)


async def request_ticket(
    storage: LmdbStorage, address: str, peer: str | None, config: Config
) -> ClusterJoinTicket | None:
    """Request a node id from the cluster of `peer`. Return None if the node needs no ticket."""
    identity = storage.identity()
    is_member = identity is not None and storage.membership().is_member(identity.node_id)
    if peer is None or is_member:
        return None
    return await Raft.request_id(address, peer, timeout=_JOIN_TIMEOUT, config=config)


async def run(arguments: argparse.Namespace) -> None:
    config = make_config(json.loads(arguments.settings))
    storage = StallingStorage.open(arguments.log_dir, config, logger)
    address, peer = arguments.raft_addr, arguments.peer_addr
    routes = json.loads(arguments.routes)
    peer_route = routes.get(peer, peer)
    try:
        ticket = await request_ticket(storage, address, peer_route, config)
    except RaftifyError as error:
        raise NotJoined("no ticket") from error
    identity = storage.identity()
    node_id = ticket.reserved_id if ticket else identity.node_id if identity else 1
    transport = RoutedTransport(address, config, logger, routes)
    with patch("raftify.api.raft.create_transport", return_value=transport):
        raft = Raft.bootstrap(
            node_id,
            address,
            storage,
            create_registers(arguments.log_dir, in_sqlite=arguments.sqlite),
            config,
            logger,
        )
    running = asyncio.create_task(raft.run())
    if ticket is not None:
        try:
            await raft.join_cluster([ticket], timeout=_JOIN_TIMEOUT)
        except RaftifyError as error:
            if running.done():
                # The error of the node itself is more specific.
                await running
            raise NotJoined("not added") from error
    serving = asyncio.create_task(serve_commands(Commands(raft, storage, transport).table()))
    await asyncio.wait({running, serving}, return_when=asyncio.FIRST_COMPLETED)
    storage.flowing.set()
    if serving.done():
        await raft.quit()
    await running
    if serving.done():
        # Raise the error if the command loop failed.
        serving.result()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--raft-addr", required=True)
    parser.add_argument("--log-dir", required=True)
    parser.add_argument("--peer-addr")
    parser.add_argument("--sqlite", action="store_true", help="keep the state in SQLite")
    parser.add_argument("--settings", default="{}", help="of the Config, as JSON")
    parser.add_argument(
        "--routes", default="{}", help="addresses to connect to instead of others, as JSON"
    )
    # Print a traceback if a C library crashes the interpreter.
    faulthandler.enable()
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        try:
            runner.run(run(parser.parse_args()))
        except Exception as error:
            logger.exception("the node failed")
            return exit_code(error)
    return 0


if __name__ == "__main__":
    sys.exit(main())
