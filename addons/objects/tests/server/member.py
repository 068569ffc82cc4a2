"""Runs a member until SIGTERM. The arguments are those of `main`; `kind` is MODULE:CLASS."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from dataclasses import replace
from pkgutil import resolve_name

from raftify import Config, RaftConfig
from raftify_objects import Node
from raftify_objects.server import queries
from raftify_objects.server.node import ServedNode

CONFIG = Config(tick_interval=0.05, state_check_interval=0.3, snapshot_keep_entries=0)
#: With this environment, the election timeout is 5 s instead of 0.5 s. A stalled process then keeps
#: its leadership. A new cluster has a leader immediately, but a restarted one does not.
STABLE_LEADER = {"ELECTION_TICK": "100"}


async def main(kind: str, address: str, cluster: str, data_dir: str, runner: str) -> None:
    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    raft_config = RaftConfig(election_tick=int(os.environ.get("ELECTION_TICK", "10")))
    async with (ServedNode if runner == "child" else Node)(
        resolve_name(kind),
        address=address,
        cluster=cluster,
        data_dir=data_dir,
        config=replace(CONFIG, raft_config=raft_config),
    ) as node:
        await node.ready(timeout=60)
        sys.stdout.write(f"{node.raft.get_id()}\n")
        sys.stdout.flush()
        await stop.wait()


if __name__ == "__main__":
    vars(queries).update(_IDLE_SECONDS=10)  # tests count the remaining children
    asyncio.run(main(*sys.argv[1:]))
