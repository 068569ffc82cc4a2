"""Commands and locks work while a user's test replaces the clocks."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.concurrency.test_clocks import PRELUDE, with_frozen_clocks
from tests.support.programs import output_of

CLASS = """
import raftify_objects
from raftify_objects import blocking, errors, testing

class Log(raftify_objects.Locks):
    times: raftify_objects.Table[datetime.date, datetime.datetime | None]

    @raftify_objects.command
    def year(self) -> int:
        now = raftify_objects.context().now
        self.times[now.date()] = now
        return now.year

    @raftify_objects.query
    def echo(self, times: list[datetime.datetime]) -> list[datetime.datetime]:
        return times
"""
PROGRAM = """
logging.lastResort.addFilter(is_unexpected)
with blocking.Node(Log, data_dir="locks", **OPTIONS) as member:
    with blocking.Client(Log, cluster=ME, secret=SECRET) as client, client.lock("a") as held:
        with freeze(YEAR + 1):  # a jump while the node runs and the lease is held
            try:
                member.lock("a", wait=0.3).__enter__()
            except errors.WaitTimeout:
                print("held", len(client.read(Log.lock_holders)), held.lost.is_set())
            print(client.read(Log.echo, [datetime.datetime.now()])[0].year - YEAR)
logging.lastResort.removeFilter(is_unexpected)

async def main():
    async with raftify_objects.Node(Log, data_dir="objects", **OPTIONS) as node:
        async with raftify_objects.Client(Log, cluster=ME, secret=SECRET) as client:
            print(await client.call(Log.year) - YEAR, await node.call(Log.year) - YEAR)
            await client.raft.read_index()

asyncio.run(main())
frozen.stop()
with testing.MemoryCluster(), freeze(YEAR):
    print(blocking.Client(Log, cluster=ME).call(Log.year))
with testing.MemoryCluster():
    print(blocking.Client(Log, cluster=ME).call(Log.year))
"""


@pytest.mark.real
@pytest.mark.slow
@with_frozen_clocks(PRELUDE + CLASS)
def test_a_program_with_a_frozen_clock(tmp_path: Path, start: tuple[str, ...]) -> None:
    assert output_of(tmp_path, *start, PROGRAM) == ["held 1 False", "1", "0 0", "2030", "2030"]
