"""A node or a client of a state machine. `benchmarks.process` has the protocol."""

from __future__ import annotations

from benchmarks.load import Round, run_round
from benchmarks.process import Setup, raft_config, run_process, serve, state_of
from raftify import (
    AbstractStateMachine,
    Config,
    InitialRole,
    LmdbStorage,
    Peer,
    Peers,
    Raft,
    create_client,
)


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


async def run_node(setup: Setup) -> None:
    async def state() -> dict[str, object]:
        return state_of(raft, raft.state_machine().applied)

    async def read(in_flight: int, seconds: float) -> Round:
        return await run_round(lambda _: raft.read(_applied), None, in_flight, seconds)

    # With an initial leader, a new cluster does not wait for an election timeout.
    peers = Peers(
        Peer(
            node_id, address, initial_role=InitialRole.LEADER if node_id == 1 else InitialRole.VOTER
        )
        for node_id, address in enumerate(setup.addresses, 1)
    )
    config = Config(initial_peers=peers, raft_config=raft_config())
    storage = LmdbStorage.create(setup.directory, config)
    address = setup.addresses[setup.index]
    async with Raft.bootstrap(setup.index + 1, address, storage, Counter(), config) as raft:
        await serve(raft.propose, state, read)


def _applied(counter: Counter) -> int:
    return counter.applied


async def run_client(setup: Setup) -> None:
    async with create_client(setup.addresses) as client:
        await serve(client.propose)


if __name__ == "__main__":
    run_process(lambda setup: run_node(setup) if setup.directory else run_client(setup))
