"""A node or a client of raftify for the benchmarks. `benchmarks.process` has the protocol.

The options are `storage`, `lease_reads`, `async_query`, `snapshot_bytes_per_entry` and `config`,
which contains arguments of `Config`.
"""

from __future__ import annotations

import cProfile
import sys
import threading
from contextlib import AsyncExitStack
from dataclasses import replace

from benchmarks.load import PAYLOAD, Round, run_round
from benchmarks.process import Setup, raft_config, run_process, serve
from raftify import (
    AbstractStateMachine,
    Config,
    InitialRole,
    LmdbStorage,
    Peer,
    Peers,
    Raft,
    ReadOnlyOption,
    StableStorage,
    create_client,
    serve_http,
)
from raftify.errors import OutcomeUnknown

#: Number of entries in a call of `propose_many`.
BATCH = 1000


class Counter(AbstractStateMachine):
    """Counts the applied entries. It does nothing else, so the benchmark measures only Raft."""

    def __init__(self, snapshot_bytes_per_entry: int = 0) -> None:
        self._padding = snapshot_bytes_per_entry
        self.applied = 0
        self.restored = 0

    async def apply(self, data: bytes) -> bytes:
        self.applied += 1
        return b""

    def query(self, data: bytes) -> bytes:
        return b""

    def snapshot(self) -> bytes:
        return self.encode().ljust(self._padding * self.applied)

    def restore(self, data: bytes) -> None:
        self.applied = self.restored = int.from_bytes(data[:8])

    def encode(self) -> bytes:
        return self.applied.to_bytes(8)


class AsyncCounter(Counter):
    async def query(self, data: bytes) -> bytes:  # type: ignore[override]  # coroutines are allowed
        return b""


class Commands:
    """The commands of a node. Each public method is one."""

    def __init__(self, raft: Raft[Counter]) -> None:
        self._raft = raft
        self._exporter = AsyncExitStack()

    async def state(self) -> dict[str, object]:
        counter = self._raft.state_machine()
        return {
            "leader": self._raft.is_leader(),
            "term": self._raft.metrics().term,
            "writes": counter.applied,
            "restored": counter.restored,
        }

    async def read(self, in_flight: int, seconds: float) -> Round:
        return await run_round(self._raft.query, b"", in_flight, seconds)

    async def write_batches(self, in_flight: int, seconds: float) -> Round:
        """Measure `propose_many`. The rate counts entries, and the latency is that of a call."""
        entries = [PAYLOAD] * BATCH
        return await run_round(self._raft.propose_many, entries, in_flight, seconds, items=BATCH)

    async def write_while_computing(self, in_flight: int, seconds: float, interval: float) -> Round:
        """Write while another thread runs Python code. `interval` is the switch interval."""
        stop = threading.Event()

        def compute() -> None:
            while not stop.is_set():
                pass

        previous = sys.getswitchinterval()
        sys.setswitchinterval(interval)
        thread = threading.Thread(target=compute)
        thread.start()
        try:
            return await run_round(self._raft.propose, PAYLOAD, in_flight, seconds)
        finally:
            stop.set()
            thread.join()
            sys.setswitchinterval(previous)

    async def export(self, port: int) -> None:
        """Serve the metrics on `port`. 0 turns the exporter off."""
        await self._exporter.aclose()
        if port:
            await self._exporter.enter_async_context(serve_http(self._raft, f"127.0.0.1:{port}"))

    async def write_with_profile(self, in_flight: int, seconds: float, path: str) -> Round:
        with cProfile.Profile() as profiler:
            result = await run_round(self._raft.propose, PAYLOAD, in_flight, seconds)
        profiler.dump_stats(path)
        return result

    async def snapshot(self) -> int:
        return await self._raft.make_snapshot()

    async def purge_log(self, index: int) -> int:
        return await self._raft.purge_log(index)

    async def read_index(self) -> int:
        return await self._raft.read_index(timeout=Config().snapshot_timeout)


def open_storage(setup: Setup, config: Config) -> StableStorage:
    if setup.options.get("storage") == "rocksdb":
        from raftify.raft.storage.rocksdb import RocksDbStorage  # noqa: PLC0415  # optional

        return RocksDbStorage.create(setup.directory, config)
    return LmdbStorage.create(setup.directory, config)


async def run_node(setup: Setup) -> None:
    options = setup.options
    # With an initial leader, a new cluster does not wait for an election timeout.
    peers = Peers(
        Peer(
            node_id, address, initial_role=InitialRole.LEADER if node_id == 1 else InitialRole.VOTER
        )
        for node_id, address in enumerate(setup.addresses, 1)
    )
    config = Config(initial_peers=peers, raft_config=raft_config(), **options.get("config", {}))
    if options.get("lease_reads"):
        config.raft_config = replace(
            config.raft_config, read_only_option=ReadOnlyOption.LEASE_BASED
        )
    kind = AsyncCounter if options.get("async_query") else Counter
    counter = kind(options.get("snapshot_bytes_per_entry", 0))
    async with Raft.bootstrap(
        setup.index + 1, setup.addresses[setup.index], open_storage(setup, config), counter, config
    ) as raft:
        commands = Commands(raft)
        names = [name for name in vars(Commands) if not name.startswith("_")]
        await serve(raft.propose, *(getattr(commands, name) for name in names))


async def run_client(setup: Setup) -> None:
    async def try_write() -> bool:
        """Write one entry. Return False if the outcome is unknown."""
        try:
            await client.propose(PAYLOAD)
        except OutcomeUnknown:
            return False
        return True

    async with create_client(setup.addresses) as client:
        await serve(client.propose, try_write)


if __name__ == "__main__":
    run_process(lambda setup: run_node(setup) if setup.directory else run_client(setup))
