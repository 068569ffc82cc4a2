"""A node of the engine, in its own process. The parent sends commands through a pipe."""

from __future__ import annotations

import zlib

from examples.matchengine.machine import MatchMachine
from examples.support.children import serve_commands
from examples.support.process_cluster import STEP_TIMEOUT_SECONDS, run_node
from raftify import Config, Raft, RaftConfig


async def run(raft_addr: str, cluster: str, log_dir: str) -> None:
    # Without log entries before the snapshot, a node that was down always receives the snapshot.
    # The election timeout of 5 to 10 s prevents elections on a busy machine.
    config = Config(snapshot_keep_entries=0, raft_config=RaftConfig(election_tick=50))
    async with Raft.open(
        MatchMachine(), address=raft_addr, cluster=cluster, data_dir=log_dir, config=config
    ) as raft:
        await raft.ready(timeout=STEP_TIMEOUT_SECONDS)
        machine = raft.state_machine()

        async def state() -> dict[str, object]:
            engine = machine.engine
            return {
                **raft.admin.inspect().as_dict(),
                "orders": engine.sequence,
            }

        async def checksum() -> int:
            """Return the checksum of the whole state. It blocks the event loop for a while."""
            return zlib.crc32(machine.snapshot())

        async def snapshot() -> int:
            return await raft.admin.make_snapshot()

        await serve_commands({"state": state, "checksum": checksum, "snapshot": snapshot})


if __name__ == "__main__":
    run_node(run, description=__doc__)
