"""A node of PySyncObj. `benchmarks.process` has the protocol."""

from __future__ import annotations

import asyncio
import sys

from pysyncobj import SyncObj, SyncObjConf, replicated

from benchmarks.process import Setup, run_process, serve

#: The settings for each option of the command line. The first is the fastest for single writes, and
#: the second for concurrent ones.
_OPTIONS: dict[str, dict[str, object]] = {
    "no-batches": {"appendEntriesUseBatch": False},
    "short-timers": {"autoTickPeriod": 0.001, "appendEntriesPeriod": 0.001},
}


class Counter(SyncObj):  # type: ignore[misc]  # PySyncObj has no type annotations
    """Counts the applied entries."""

    writes = 0

    @replicated  # type: ignore[untyped-decorator]
    def write(self, data: bytes) -> None:
        self.writes += 1


async def run_node(setup: Setup) -> None:
    others = list(setup.addresses)
    address = others.pop(setup.index)
    config = SyncObjConf(
        journalFile=f"{setup.directory}/journal",
        logCompactionMinTime=10**6,
        logCompactionMinEntries=10**9,
        **_OPTIONS.get(sys.argv[1], {}),
    )
    counter = Counter(address, others, config)
    loop = asyncio.get_running_loop()

    async def propose(data: bytes) -> None:
        done = loop.create_future()
        counter.write(
            data, callback=lambda _, code: loop.call_soon_threadsafe(done.set_result, code)
        )
        if code := await done:
            raise RuntimeError(f"a write failed with FAIL_REASON {code}")

    async def state() -> dict[str, object]:
        status = counter.getStatus()
        leader = status["leader"] == status["self"]
        return {"leader": leader, "term": status["raft_term"], "writes": counter.writes}

    await serve(propose, state)


if __name__ == "__main__":
    run_process(run_node)
