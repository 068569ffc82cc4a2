"""A node of PySyncObj. `benchmarks.process` has the protocol."""

from __future__ import annotations

import asyncio
import itertools
import sys

from pysyncobj import SyncObj, SyncObjConf, replicated

from benchmarks.load import KEYS, PAYLOAD
from benchmarks.process import Setup, run_process, serve

#: The settings for each option of the command line. The first is the fastest for single writes, and
#: the second for concurrent ones.
_OPTIONS: dict[str, dict[str, object]] = {
    "no-batches": {"appendEntriesUseBatch": False},
    "short-timers": {"autoTickPeriod": 0.001, "appendEntriesPeriod": 0.001},
}


class Store(SyncObj):  # type: ignore[misc]  # PySyncObj has no type annotations
    """Does the work of `benchmarks.stores.HashStore`. PySyncObj encodes its calls with pickle."""

    writes = 0
    values: dict[str, str]

    @replicated  # type: ignore[untyped-decorator]
    def write(self, key: str, value: str, ttl: int = 0) -> str:
        self.writes += 1
        self.values[key] = value
        return value


async def run_node(setup: Setup) -> None:
    others = list(setup.addresses)
    address = others.pop(setup.index)
    config = SyncObjConf(
        journalFile=f"{setup.directory}/journal",
        logCompactionMinTime=10**6,
        logCompactionMinEntries=10**9,
        **_OPTIONS.get(sys.argv[1], {}),
    )
    Store.values = {}  # entries can arrive during `__init__`
    store = Store(address, others, config)
    keys, value = itertools.cycle(KEYS), "v" * len(PAYLOAD)
    loop = asyncio.get_running_loop()

    async def propose(_data: bytes) -> None:
        done = loop.create_future()
        store.write(
            next(keys),
            value,
            0,
            callback=lambda _, code: loop.call_soon_threadsafe(done.set_result, code),
        )
        if code := await done:
            raise RuntimeError(f"a write failed with FAIL_REASON {code}")

    async def state() -> dict[str, object]:
        status = store.getStatus()
        leader = status["leader"] == status["self"]
        return {"leader": leader, "term": status["raft_term"], "writes": store.writes}

    await serve(propose, state)


if __name__ == "__main__":
    run_process(run_node)
