"""A node of the demo, in its own process. The parent sends commands through a pipe."""

from __future__ import annotations

from dataclasses import dataclass, field

from examples.support.children import serve_commands
from examples.support.process_cluster import STEP_TIMEOUT_SECONDS, run_node
from raftify import AbstractLogEntry, Config, DataclassStateMachine, Raft

#: With a tick of 50 ms, a new leader is elected 0.5 to 1 s after the failure of the old one.
TICK_SECONDS = 0.05


@dataclass(frozen=True)
class Write(AbstractLogEntry[int]):
    """A write with a unique id. The result says how often it has been applied."""

    id: str


@dataclass
class WriteCounter(DataclassStateMachine):
    """Counts how often each write was applied, to detect lost and repeated writes."""

    entry_type = Write
    counts: dict[str, int] = field(default_factory=dict)

    async def apply(self, entry: Write) -> int:
        self.counts[entry.id] = self.counts.get(entry.id, 0) + 1
        return self.counts[entry.id]


async def run(raft_addr: str, cluster: str, log_dir: str) -> None:
    config = Config(tick_interval=TICK_SECONDS)
    async with Raft.open(
        WriteCounter(), address=raft_addr, cluster=cluster, data_dir=log_dir, config=config
    ) as raft:
        await raft.ready(timeout=STEP_TIMEOUT_SECONDS)

        async def state() -> dict[str, object]:
            return {**raft.admin.inspect().as_dict(), "writes": len(raft.state_machine().counts)}

        async def propose(write_id: str) -> int:
            return await raft.propose(Write(write_id))

        async def counts() -> dict[str, int]:
            # Linearizable: the result includes all writes acknowledged before the call.
            return await raft.read(lambda counter: dict(counter.counts))

        await serve_commands({"state": state, "propose": propose, "counts": counts})


if __name__ == "__main__":
    run_node(run, description=__doc__)
