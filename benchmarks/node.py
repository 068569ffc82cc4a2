"""A node that counts entries of raw bytes. `benchmarks.process` has the protocol."""

from __future__ import annotations

from typing import TypeVar

from benchmarks.load import Round, run_round
from benchmarks.process import Setup, raft_config, run_process, serve, state_of
from raftify import AbstractStateMachine, Config, InitialRole, LmdbStorage, Peer, Peers, Raft

Machine = TypeVar("Machine", bound=AbstractStateMachine)


class Counter(AbstractStateMachine):
    """Counts the applied entries. It does nothing else, so the benchmark measures only Raft."""

    def __init__(self) -> None:
        self.applied = 0

    async def apply(self, data: bytes) -> bytes:
        self.applied += 1
        return b""

    def query(self, data: bytes) -> bytes:
        return b""

    def snapshot(self) -> bytes:
        return self.encode()

    def restore(self, data: bytes) -> None:
        self.applied = int.from_bytes(data)

    def encode(self) -> bytes:
        return self.applied.to_bytes(8)


def create_node(setup: Setup, machine: Machine) -> Raft[Machine]:
    """Return a node with the default settings."""
    # With an initial leader, a new cluster does not wait for an election timeout.
    peers = Peers(
        Peer(
            node_id, address, initial_role=InitialRole.LEADER if node_id == 1 else InitialRole.VOTER
        )
        for node_id, address in enumerate(setup.addresses, 1)
    )
    config = Config(initial_peers=peers, raft_config=raft_config())
    storage = LmdbStorage.create(setup.directory, config)
    return Raft.bootstrap(setup.index + 1, setup.addresses[setup.index], storage, machine, config)


async def run_node(setup: Setup) -> None:
    async def state() -> dict[str, object]:
        return state_of(raft, raft.state_machine().applied)

    async def read(in_flight: int, seconds: float) -> Round:
        return await run_round(lambda _: raft.read(_applied), None, in_flight, seconds)

    async with create_node(setup, Counter()) as raft:
        await serve(raft.propose, state, read)


def _applied(counter: Counter) -> int:
    return counter.applied


if __name__ == "__main__":
    run_process(run_node)
