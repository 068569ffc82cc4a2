"""`now`, `random` and `uuid4` are equal on all members and in each replay."""

import asyncio
from contextlib import contextmanager
from dataclasses import dataclass

import pytest

from raftify import ApplyFailed, Config, ConfigError
from raftify.testing.simulation import simulate
from raftify.transport.run import FIRST_WINDOW
from tests.features.time.diaries import Diary, lines_of, time_of
from tests.support.simulation import simulated


@dataclass
class AsyncDiary(Diary):
    async def apply(self, data):
        await asyncio.sleep(0)
        return super().apply(data)


@pytest.mark.slow
@pytest.mark.parametrize("machine", [Diary, AsyncDiary])
def test_restarts_and_undos_give_the_acknowledged_values(machine):
    async def scenario(cluster):
        await cluster.start(3)
        client = cluster.client(timeout=60)
        results = []
        for node in 2 * [*cluster.nodes.values()]:
            # The first entry has the stamp, which the others need also after its rejection.
            entries = [b"fail", b"x", b"x"] if node.id == 2 else [b"x"] * 3
            results += await client.propose_many(entries, return_exceptions=True)
            node.crash()
            await asyncio.sleep(2)
            node.start()
        good = [each.decode() for each in results if not isinstance(each, ApplyFailed)]
        assert await lines_of(cluster) == good
        assert len({line.split()[1] for line in good}) == len(good) == 16

    simulate(scenario, machine=machine, config=Config(snapshot_entries=7))


@dataclass
class SlowDiary(Diary):
    async def apply(self, data):
        await asyncio.sleep(0.03)
        return super().apply(data)


@simulated(machine=SlowDiary)
async def test_a_snapshot_inside_a_batch_has_its_stamp(cluster):
    leader = cluster.nodes[1]
    first = leader.raft.metrics().last_index + 1
    batch = asyncio.create_task(leader.raft.propose_many([b"x"] * FIRST_WINDOW))
    await cluster.until(lambda: len(leader.machine.lines) > 5)
    assert first < await leader.raft.admin.make_snapshot() < first + FIRST_WINDOW - 1
    results = [each.decode() for each in await batch]
    leader.crash(power_lost=False)
    leader.start()
    await asyncio.sleep(10)
    assert leader.machine.lines == results
    assert await lines_of(cluster) == results
    assert len({*map(time_of, results)}) == 1


@pytest.mark.slow
@simulated(machine=Diary)
async def test_the_largest_proposal_has_room_for_a_stamp(cluster):
    line = await cluster.client().propose(bytes(Config().max_proposal_bytes))
    assert await lines_of(cluster) == [line.decode()]


async def roll_out(cluster, machine):
    cluster.make_machine = machine
    for node in cluster.nodes.values():
        await node.stop()
        node.start()
    await asyncio.sleep(3)


@pytest.mark.slow
@pytest.mark.parametrize("base", [Diary, AsyncDiary])
def test_migrate_has_the_present_time_also_after_a_failed_attempt(base):
    @dataclass
    class Good(base):
        machine_version = 2

        def migrate(self):
            Diary.apply(self, b"")

    @dataclass
    class Bad(Good):
        def migrate(self):
            Diary.apply(self, b"fail")

    async def scenario(cluster):
        await cluster.start(3)
        await roll_out(cluster, Bad)
        first = await cluster.client().propose(b"x")
        await asyncio.sleep(30)
        await roll_out(cluster, Good)
        before, migrated = await lines_of(cluster)
        assert before == first.decode()
        assert -4 < time_of(migrated) - cluster.now < 0

    simulate(scenario, machine=base)


@dataclass
class Misuses(Diary):
    """Records which of its other methods get a value."""

    def note(self, place):
        for name, get in (("now", lambda: self.now), ("uuid4", self.uuid4)):
            try:
                get()
            except ConfigError:
                continue
            FOUND.add((place, name))

    async def apply(self, data):
        self.note("apply")
        asyncio.get_running_loop().call_later(0.5, self.note, "a callback of apply")
        return b""

    @contextmanager
    def batch(self):
        self.note("batch")
        yield
        self.note("batch")

    def digest(self):
        self.note("digest")
        return b""

    def query(self, data):
        self.note("query")
        return b""


FOUND = set()


@pytest.mark.slow
@simulated(machine=Misuses, state_check_interval=1)
async def test_no_other_method_gets_a_value_that_differs_between_members(cluster):
    FOUND.clear()
    raft = cluster.nodes[1].raft
    await raft.propose(b"x")
    await raft.query(b"")
    await asyncio.sleep(3)
    raft.state_machine().note("the program")
    assert sorted(FOUND) == [("apply", "now"), ("apply", "uuid4"), ("query", "now")]
