"""Leadership moves away from a degraded or unwanted leader, but not back and forth."""

from __future__ import annotations

import asyncio
import logging
import re
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field, replace
from itertools import pairwise, permutations
from pathlib import Path
from random import Random

import pytest

from raftify.api.client.client import create_client
from raftify.core import leader as leader_handlers
from raftify.core import replication
from raftify.core.raw_node import RawNode
from raftify.errors import (
    ConfigError,
    DeadlineExceeded,
    OutcomeUnknown,
    RaftifyError,
)
from raftify.features.automatic_transfer import AutomaticTransfer
from raftify.features.probes import ClusterHealth, HealthProbes
from raftify.node.loop.ready_loop import Leadership
from raftify.settings.config import Config
from raftify.testing.simulation import LinkConditions, SimulatedCluster, SimulatedNode
from tests.support.inspection import inside
from tests.support.local_cluster import LocalCluster
from tests.support.machines import PlainTally, Tally
from tests.support.simulation import FEW_HEARTBEATS, simulated, until

pytestmark = pytest.mark.slow

LOGGER = logging.getLogger("test.transfer")
DISTANT = LinkConditions(delay=0.15)
LOSSY = LinkConditions(retransmit=0.2)


@dataclass
class Load:
    """The times at which the writes of a client have succeeded, and their durations."""

    ends: list[float] = field(default_factory=list)
    seconds: list[float] = field(default_factory=list)

    @property
    def gap(self) -> float:
        return max(b - a for a, b in pairwise(self.ends))


@asynccontextmanager
async def writing(cluster: SimulatedCluster, pause: float = 0.25) -> AsyncIterator[Load]:
    load = Load()

    async def write() -> None:
        while True:
            start = cluster.now
            with suppress(RaftifyError):
                await client.propose(b"%f" % start)
                load.ends.append(cluster.now)
                load.seconds.append(cluster.now - start)
            await asyncio.sleep(pause)

    async with cluster.client() as client:
        task = asyncio.create_task(write())
        await asyncio.sleep(3)
        try:
            yield load
        finally:
            task.cancel()
            await asyncio.wait([task])
            for node in cluster.running():
                node.unstall()


def leader_id(cluster: SimulatedCluster) -> int:
    return next((node.id for node in cluster.running() if node.raft.is_leader()), 0)


def elections(cluster: SimulatedCluster) -> int:
    """Return the number of terms after the first one."""
    return max(inside(node).part(Leadership).leader_changes for node in cluster.running()) - 1


def set_links(node: SimulatedNode, conditions: LinkConditions) -> None:
    for other in ("n2", "n3"):
        node.cluster.network.set_link(node.name, other, replace(conditions))
        node.cluster.network.set_link(other, node.name, replace(conditions))


def starve(node: SimulatedNode) -> None:
    for number in range(55):
        asyncio.get_running_loop().call_later(number * 0.21, node.freeze)
        asyncio.get_running_loop().call_later(number * 0.21 + 0.19, node.resume)


#: The fault, a part of its message, and the longest time without a write.
FAULTS: dict[str, tuple[Callable[[SimulatedNode], object], str, float]] = {
    "flush of 0.5 s": (lambda node: setattr(node, "disk_latency", 0.5), "slow disk", 2),
    "flush of 3 s": (lambda node: setattr(node, "disk_latency", 3.0), "slow disk", 3.6),
    "hanging disk": (lambda node: node.stall(), "slow disk", 3.6),
    # For 10 s, the entry itself could be slow.
    "stuck apply": (lambda node: node.stall(disk=False), "stuck state machine", 13.6),
    "starved": (starve, "is starved", 2),
    "distant": (lambda node: set_links(node, DISTANT), "the network of", 2),
}


@pytest.mark.parametrize("name", FAULTS)
@simulated(machine=PlainTally, raft_config=FEW_HEARTBEATS, logger=LOGGER)
async def test_a_degraded_leader_transfers_once(
    cluster: SimulatedCluster, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    inject, cause, max_gap = FAULTS[name]
    async with writing(cluster) as load:
        inject(cluster.nodes[1])
        await asyncio.sleep(max(10, max_gap + 1))
        assert max(load.seconds[-3:]) < 0.05
        await asyncio.sleep(2)
    assert load.gap < max_gap
    assert elections(cluster) == 1
    (line,) = [r for r in caplog.records if "transferring leadership" in r.getMessage()]
    assert line.levelno == logging.WARNING
    assert f"(node {leader_id(cluster)}): " in line.getMessage()
    assert cause in line.getMessage()


async def slow_network(cluster: SimulatedCluster, conditions: LinkConditions) -> None:
    """Change the links of node 1, and wait until it knows that. No other node can lead."""
    for node_id in 2, 3:
        inside(cluster.nodes[node_id]).part(HealthProbes)._can_serve = lambda: False
    set_links(cluster.nodes[1], conditions)
    await asyncio.sleep(14)
    assert leader_id(cluster) == 1


@simulated(raft_config=FEW_HEARTBEATS)
async def test_a_leader_that_loses_messages_transfers_although_a_voter_is_silent(
    cluster: SimulatedCluster,
) -> None:
    async with writing(cluster):
        await slow_network(cluster, LOSSY)
        cluster.network.cut("n1", "n3", both_ways=True)
        await asyncio.sleep(1.5)
        assert leader_id(cluster) == 1
        inside(cluster.nodes[2]).part(HealthProbes)._can_serve = lambda: True
        await cluster.until(lambda: leader_id(cluster) == 2, 4)


@pytest.mark.parametrize(("conditions", "seconds"), [(LOSSY, 4), (DISTANT, 1)], ids=str)
@simulated(raft_config=FEW_HEARTBEATS)
async def test_a_transfer_waits_for_retransmissions_and_writes_continue_after_a_failure(
    cluster: SimulatedCluster,
    monkeypatch: pytest.MonkeyPatch,
    conditions: LinkConditions,
    seconds: float,
) -> None:
    for module in leader_handlers, replication:
        monkeypatch.setattr(module, "send_timeout_now", lambda *_: None)
    raw = inside(cluster.nodes[1]).raw
    async with writing(cluster):
        await slow_network(cluster, conditions)
        for node_id in 2, 3:
            inside(cluster.nodes[node_id]).part(HealthProbes)._can_serve = lambda: True
        await cluster.until(lambda: bool(raw.lead_transferee), 10)
        start = cluster.now
        await cluster.until(lambda: not raw.lead_transferee, 10)
        end = cluster.now
        await cluster.until(lambda: bool(raw.lead_transferee), 10)
        next_start = cluster.now
    assert end - start == pytest.approx(seconds, abs=0.2)
    assert next_start - end > 0.8


@pytest.mark.parametrize("case", ["all are slow", "two are slow", "one is down"])
@simulated(raft_config=FEW_HEARTBEATS)
async def test_the_leader_stays_without_a_healthy_majority(
    cluster: SimulatedCluster, case: str
) -> None:
    async with writing(cluster):
        if case == "one is down":
            cluster.nodes[3].crash()
            await asyncio.sleep(8)  # node 2 reports its link for ten rounds
            cluster.nodes[1].stall()
        for node_id in {"all are slow": (1, 2, 3), "two are slow": (1, 2)}.get(case, ()):
            cluster.nodes[node_id].disk_latency = 0.4
        await asyncio.sleep(12)
        assert (leader_id(cluster), elections(cluster)) == (1, 0)


@simulated(raft_config=FEW_HEARTBEATS)
async def test_a_slow_leader_stays_until_another_voter_can_lead(cluster: SimulatedCluster) -> None:
    async with writing(cluster):
        for node_id in 2, 3:
            inside(cluster.nodes[node_id]).part(HealthProbes)._can_serve = lambda: False
        cluster.nodes[1].disk_latency = 0.5
        await asyncio.sleep(12)
        assert (leader_id(cluster), elections(cluster)) == (1, 0)
        inside(cluster.nodes[3]).part(HealthProbes)._can_serve = lambda: True
        await cluster.until(lambda: leader_id(cluster) == 3, timeout=10)


@simulated(raft_config=FEW_HEARTBEATS)
async def test_a_hanging_leader_transfers_although_a_voter_is_slow(
    cluster: SimulatedCluster,
) -> None:
    cluster.nodes[2].disk_latency = 1.3
    async with writing(cluster) as load:
        cluster.nodes[1].stall()
        await asyncio.sleep(12)
    assert leader_id(cluster) == 3
    assert 5 < load.gap < 10.5


class Hanging(Tally):
    hangs = False

    async def apply(self, data: bytes) -> bytes:
        if self.hangs:
            await asyncio.sleep(60)
        return await super().apply(data)


@simulated(machine=Hanging, raft_config=FEW_HEARTBEATS)
async def test_a_leader_whose_apply_hangs_transfers_although_a_voter_is_down(
    cluster: SimulatedCluster[Hanging],
) -> None:
    stuck, healthy, down = cluster.running()
    await cluster.converge()
    down.crash()
    stuck.machine.hangs = True
    with pytest.raises(DeadlineExceeded):
        await stuck.raft.propose(b"a", timeout=1)
    await cluster.until(healthy.raft.is_leader, 20)
    assert await healthy.raft.propose(b"b") == b"b:1"


@pytest.mark.parametrize(("sites", "suspects"), [("aabbc", []), ("aaabb", [4, 5])])
@simulated(5, raft_config=FEW_HEARTBEATS)
async def test_distant_voters_do_not_keep_a_slow_leader(
    cluster: SimulatedCluster, sites: str, suspects: list[int]
) -> None:
    for (a, here), (b, there) in permutations(enumerate(sites, start=1), 2):
        if here != there:
            cluster.network.set_link(f"n{a}", f"n{b}", LinkConditions(delay=0.035))
    async with writing(cluster, 0.5) as load:
        await asyncio.sleep(5)
        assert [
            *filter(inside(cluster.nodes[1]).part(ClusterHealth).is_suspect, range(6))
        ] == suspects
        cluster.nodes[1].disk_latency = 3.0
        await asyncio.sleep(10)
    assert max(load.seconds[-3:]) < 0.2
    assert elections(cluster) == 1


@simulated(0, raft_config=FEW_HEARTBEATS)
async def test_a_fast_learner_makes_no_voter_suspect(cluster: SimulatedCluster) -> None:
    *voters, learner = await cluster.start(3, learners=1, first_leader=1)
    for node in voters:
        node.disk_latency = 0.07
    async with writing(cluster, 0.5):
        await asyncio.sleep(3)
        assert not inside(learner).part(ClusterHealth).degraded
        voters[0].disk_latency = 1.0
        await cluster.until(lambda: leader_id(cluster) > 1, 8)


@simulated(4, raft_config=FEW_HEARTBEATS)
async def test_a_hanging_leader_is_replaced_although_it_lacks_a_removal(
    cluster: SimulatedCluster,
) -> None:
    """Nodes 2 and 3 are a quorum, but not of the four voters that the leader knows."""
    async with writing(cluster, 0.5):
        cluster.nodes[1].stall()
        with pytest.raises(DeadlineExceeded):
            await cluster.nodes[1].raft.change_config(remove=[4], timeout=1)
        await cluster.until(lambda: leader_id(cluster) > 1, 9)


@simulated(5, raft_config=FEW_HEARTBEATS)
async def test_a_hanging_leader_steps_down_after_three_failed_transfers(
    cluster: SimulatedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With four targets, one is always ready again."""
    monkeypatch.setattr(RawNode, "transfer_leader", lambda *_: None)
    async with writing(cluster, 0.5):
        cluster.nodes[1].stall()
        await cluster.until(lambda: leader_id(cluster) > 1, 21)


@pytest.mark.parametrize("fault", ["flush of 0.5 s", "distant"])
@simulated(raft_config=FEW_HEARTBEATS)
async def test_a_slow_leader_steps_down_after_three_failed_transfers(
    cluster: SimulatedCluster, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    """With real processes, each transfer failed if responses waited for a blocked event loop."""
    for module in leader_handlers, replication:
        monkeypatch.setattr(module, "send_timeout_now", lambda *_: None)
    old = cluster.nodes[1]
    async with writing(cluster, 0.5):
        FAULTS[fault][0](old)
        await cluster.until(lambda: not old.raft.is_leader(), 25)
        assert inside(old).part(AutomaticTransfer).attempts == 3
        await cluster.until(lambda: leader_id(cluster) > 1, 6)


@simulated(raft_config=FEW_HEARTBEATS)
async def test_a_slow_leader_that_is_elected_again_tries_a_transfer_again(
    cluster: SimulatedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It can win each election, for example because of its priority. A transfer ignores that."""
    old = cluster.nodes[1]
    for node_id in 2, 3:
        cluster.nodes[node_id].raft.admin.runtime_config.elect = False
    async with writing(cluster, 0.5):
        with monkeypatch.context() as patch:
            patch.setattr(RawNode, "transfer_leader", lambda *_: None)
            old.disk_latency = 0.2
            await cluster.until(lambda: not old.raft.is_leader(), 25)
        await cluster.until(lambda: leader_id(cluster) > 1, 10)


@simulated(raft_config=FEW_HEARTBEATS, logger=LOGGER)
async def test_successful_transfers_do_not_count_as_failed(
    cluster: SimulatedCluster, caplog: pytest.LogCaptureFixture
) -> None:
    old = cluster.nodes[1]
    async with writing(cluster, 0.5):
        for _ in range(4):
            old.disk_latency = 0.5
            await cluster.until(lambda: leader_id(cluster) > 1, 20)
            old.disk_latency = 0.001
            await asyncio.sleep(4)
            await (await cluster.leader()).raft.admin.transfer_leader(old.id)
            await asyncio.sleep(12)
    assert "stepping down" not in caplog.text


@pytest.mark.parametrize("can_transfer", [True, False])
@simulated(raft_config=FEW_HEARTBEATS)
async def test_a_hanging_leader_is_replaced_although_it_reaches_only_one_voter(
    cluster: SimulatedCluster, monkeypatch: pytest.MonkeyPatch, can_transfer: bool
) -> None:
    """The other two reach each other, but that voter refuses an election while it has a leader."""
    if not can_transfer:
        monkeypatch.setattr(RawNode, "transfer_leader", lambda *_: None)
    async with writing(cluster):
        cluster.network.cut("n1", "n3", both_ways=True)
        await asyncio.sleep(4)
        cluster.nodes[1].stall()
        await cluster.until(lambda: leader_id(cluster) > 1, 7 if can_transfer else 12)
        assert await (await cluster.leader()).raft.propose(b"x") == b"x:1"


@simulated(5, raft_config=FEW_HEARTBEATS)
async def test_a_leader_transfers_during_a_membership_change_that_it_cannot_persist(
    cluster: SimulatedCluster,
) -> None:
    """Its first target was demoted, which only the other members know."""
    old = cluster.nodes[1]
    async with writing(cluster):
        old.stall()
        change = asyncio.create_task(old.raft.change_config(add_learners=[2], timeout=20))
        await cluster.until(lambda: leader_id(cluster) > 2, 6)
        with pytest.raises(OutcomeUnknown, match="lost leadership"):
            await change


@pytest.mark.parametrize("fault", ["half of the time", "near the limit"])
@simulated(raft_config=FEW_HEARTBEATS)
async def test_noisy_disks_cause_few_transfers(cluster: SimulatedCluster, fault: str) -> None:
    random = Random(1 if fault == "half of the time" else 2)  # each causes a transfer
    async with writing(cluster, 0.5):
        for _ in range(25):
            for node in cluster.running():
                slow = 0.3 if node.raft.is_leader() else 0.001
                if fault == "near the limit":
                    slow = random.uniform(0.04, 0.1)
                node.disk_latency = random.choice([0.001, slow])
            await asyncio.sleep(4)
    assert 1 <= elections(cluster) <= 3


@simulated(raft_config=FEW_HEARTBEATS)
async def test_a_fault_that_follows_the_leader_moves_it_ever_more_rarely(
    cluster: SimulatedCluster,
) -> None:
    """Each leader's disk is overloaded. The hold-downs are 0, 5, 15 and 45 s."""
    async with writing(cluster, 0.5):
        for _ in range(60):
            for node in cluster.running():
                node.disk_latency = 0.3 if node.raft.is_leader() else 0.001
            await asyncio.sleep(1)
    assert elections(cluster) == 3


@pytest.mark.parametrize("earlier", ["small gains", "large gains"])
@simulated(raft_config=FEW_HEARTBEATS)
async def test_the_hold_down_does_not_keep_a_leader_that_is_far_slower(
    cluster: SimulatedCluster, earlier: str
) -> None:
    """Three earlier faults have raised the hold-down to 45 s."""
    async with writing(cluster, 0.5):
        for _ in range(3):
            node = await cluster.leader()
            node.disk_latency = 0.1 if earlier == "small gains" else 3.0
            await cluster.until(lambda: leader_id(cluster) not in (0, node.id), 20)  # noqa: B023 - called at once
            node.disk_latency = 0.001
            await asyncio.sleep(4)
        if earlier == "large gains":
            await asyncio.sleep(8)  # this leader shows that the load does not make it slow
        node = await cluster.leader()
        node.disk_latency = 3.0
        # Two flushes make it suspect without a gap, and it then waits for 5 s.
        await cluster.until(lambda: leader_id(cluster) not in (0, node.id), 13)


@simulated(raft_config=FEW_HEARTBEATS)
async def test_the_hold_down_keeps_a_leader_that_is_a_little_slower(
    cluster: SimulatedCluster,
) -> None:
    async with writing(cluster, 0.5):
        for _ in range(2):
            node = await cluster.leader()
            node.disk_latency = 0.1
            await cluster.until(lambda: leader_id(cluster) not in (0, node.id), 20)  # noqa: B023 - called at once
            node.disk_latency = 0.001
        await asyncio.sleep(12)
        (await cluster.leader()).disk_latency = 0.1
        await asyncio.sleep(12)
    assert elections(cluster) == 2


@pytest.mark.parametrize(
    ("flushes", "seconds", "pause"),
    [(2, 0.6, 65), (4, 0.2, 0), (12, 0.3, 2)],
    ids=["a minute apart", "before an idle time", "rare but always slow"],
)
@simulated(raft_config=FEW_HEARTBEATS)
async def test_only_repeated_slow_flushes_move_the_leader(
    cluster: SimulatedCluster, flushes: int, seconds: float, pause: float
) -> None:
    node = cluster.nodes[1]
    await asyncio.sleep(3)
    node.disk_latency = seconds
    for number in range(flushes):
        await asyncio.sleep(pause if number else 0)
        if not node.leads:
            break
        with suppress(RaftifyError):
            await node.raft.propose(b"%d" % number)
    await asyncio.sleep(6)
    assert elections(cluster) == (flushes == 12)


@pytest.mark.parametrize(("start", "delay"), [(1.2, 0.15), (0.9, 0.9)])
@simulated(raft_config=FEW_HEARTBEATS)
async def test_a_short_network_delay_after_the_start_does_not_move_the_leader(
    cluster: SimulatedCluster, start: float, delay: float
) -> None:
    await asyncio.sleep(start)
    for seconds in delay, 0.001:
        for other in ("n2", "n3"):
            cluster.network.set_link("n1", other, LinkConditions(delay=seconds))
            cluster.network.set_link(other, "n1", LinkConditions(delay=seconds))
        await asyncio.sleep(1.8)
    await asyncio.sleep(6)
    assert not inside(cluster.nodes[1]).part(AutomaticTransfer).attempts


class Searching(PlainTally):
    """A query is the seconds that it takes."""

    def __init__(self) -> None:
        super().__init__()
        self.queries: list[bytes] = []

    async def query(self, data: bytes) -> bytes:
        self.queries.append(data)
        await asyncio.sleep(float(data))
        return data


@simulated(machine=Searching, raft_config=FEW_HEARTBEATS)
async def test_repeated_slow_queries_succeed_and_move_the_leader_once(
    cluster: SimulatedCluster,
) -> None:
    async with writing(cluster, 0.5), cluster.client() as client:
        for _ in range(4):
            assert await client.query(b"4.5") == b"4.5"
            await asyncio.sleep(2)
    assert elections(cluster) == 1


@simulated(machine=Searching, raft_config=FEW_HEARTBEATS)
async def test_a_slow_query_that_returns_regularly_soon_moves_no_leader(
    cluster: SimulatedCluster,
) -> None:
    """Each leader is healthy for a while, and then far slower than the others during one call."""
    async with writing(cluster, 0.5), cluster.client(timeout=15) as client:
        for _ in range(4):
            assert await client.query(b"8") == b"8"
            await asyncio.sleep(17)
    assert elections(cluster) == 2


@pytest.mark.parametrize("relay", [None, "n1", "n2"])
@simulated(machine=Searching, raft_config=FEW_HEARTBEATS, logger=LOGGER)
async def test_waiting_queries_move_to_the_next_leader_but_the_stuck_one_does_not(
    cluster: SimulatedCluster[Searching], relay: str | None, caplog: pytest.LogCaptureFixture
) -> None:
    """There are no writes, so only reads wait for the state machine."""
    async with cluster.client(name="client", timeout=15) as client:
        for name in {"n1", "n2", "n3"} - {relay} if relay else ():
            cluster.network.cut("client", name)
        stuck = [asyncio.create_task(client.query(b"999")) for _ in range(2)]
        await cluster.until(lambda: bool(cluster.nodes[1].machine.queries))
        assert await client.query(b"0", timeout=8) == b"0"
        for call in stuck:
            with pytest.raises(DeadlineExceeded):
                await call
    assert [node.id for node in cluster.running() if b"999" in node.machine.queries] == [1]
    (line,) = [text for text in caplog.messages if "has run for" in text]
    assert "`query` of 3 bytes that begin with b'999' has run for" in line
    assert re.search(r"test_automatic_transfer.py, line \d+, in query", line)


@pytest.mark.parametrize("start", [0.0, 0.3, 0.6])
@simulated(machine=Searching, raft_config=FEW_HEARTBEATS, tick_interval=0.03, logger=LOGGER)
async def test_the_stack_is_in_the_log_as_soon_as_a_warning_refers_to_it(
    cluster: SimulatedCluster[Searching], start: float, caplog: pytest.LogCaptureFixture
) -> None:
    """The degradation can end after one round, before the next check of the problems."""
    async with writing(cluster, 0.1), cluster.client(timeout=15) as client:
        await asyncio.sleep(start)
        slow = asyncio.create_task(client.query(b"6"))
        await cluster.until(lambda: "Its log has the stack" in caplog.text)
        assert "b'6' has run for" in caplog.text
        assert await slow == b"6"
    assert caplog.text.count("has run for") == 1


@simulated(raft_config=FEW_HEARTBEATS)
async def test_a_leader_that_is_stuck_in_a_snapshot_is_replaced(
    cluster: SimulatedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    old, release = cluster.nodes[1], asyncio.Event()

    async def snapshot(machine: Tally) -> bytes:
        await release.wait()
        return machine.encode()

    async with writing(cluster, 0.5) as load:
        await old.raft.admin.make_snapshot()  # it is short, so the leader takes the next one itself
        await cluster.until(lambda: leader_id(cluster) > 0)
        await old.raft.admin.transfer_leader(old.id)
        await asyncio.sleep(1)
        monkeypatch.setattr(Tally, "snapshot", snapshot)
        taking = asyncio.create_task(old.raft.admin.make_snapshot(timeout=30))
        await asyncio.sleep(9)
        assert leader_id(cluster) == old.id
        await asyncio.sleep(7)
        assert cluster.now - load.ends[-1] < 1
        release.set()
        await taking


class QueriedTally(PlainTally):
    def query(self, _data: bytes) -> bytes:
        return " ".join(self.order).encode()


@simulated(machine=QueriedTally, raft_config=FEW_HEARTBEATS)
async def test_calls_do_not_wait_for_the_stuck_apply_of_a_former_leader(
    cluster: SimulatedCluster[Tally],
) -> None:
    old, other = cluster.nodes[1], cluster.nodes[2]
    async with cluster.client(timeout=20) as client, asyncio.timeout(15):
        await client.propose(b"first")
        old.stall(disk=False)
        repeated = asyncio.create_task(client.propose(b"a"))
        await asyncio.sleep(9)  # a leader has 10 s for an entry
        local, forwarded, read = await asyncio.gather(
            old.raft.propose(b"b", wait_for_apply=False),
            other.raft.propose(b"c"),
            client.query(b""),
        )
        assert await repeated == b"a:1"
    assert (local, forwarded) == (b"b:1", b"c:1")
    assert read == b"first a b c"
    old.unstall()


@pytest.mark.real
async def test_a_query_that_blocks_a_thread_blocks_only_one_member(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The node ends a call before the client's deadline. The client repeated it in that time."""
    release, blocked = threading.Event(), list[Tally]()

    class Blocking(PlainTally):
        def query(self, data: bytes) -> bytes:
            blocked.append(self)
            release.wait(60)
            return b""

    async with LocalCluster(tmp_path, Blocking) as cluster:
        await cluster.static(3)
        try:
            async with create_client(cluster.nodes[1].address, timeout=20) as client:
                await client.propose(b"a")
                poison = asyncio.create_task(client.query(b"poison", timeout=5))
                await until(lambda: bool(blocked), 5)
                await client.propose(b"b")
                with pytest.raises(DeadlineExceeded):
                    await poison
                await client.propose(b"c")
        finally:
            release.set()
    assert len(blocked) == 1
    (line,) = [text for text in caplog.messages if "b'poison' has run for" in text]
    assert re.search(r"wait; called from \S+test_automatic_transfer.py, line \d+, in query", line)


@simulated(raft_config=FEW_HEARTBEATS)
async def test_a_hanging_leader_does_not_wait_for_the_hold_down(cluster: SimulatedCluster) -> None:
    async with writing(cluster, 0.5):
        for limit in (4, 8, 8, 8):
            node = await cluster.leader()
            node.stall()
            await cluster.until(lambda: leader_id(cluster) not in (0, node.id), limit)  # noqa: B023 - called at once
            node.unstall()
            await asyncio.sleep(3)


async def make_last(cluster: SimulatedCluster, node: SimulatedNode) -> None:
    await node.stop()
    node.config = replace(cluster.config, raft_config=replace(FEW_HEARTBEATS, priority=-1))
    node.start()
    await cluster.converge()


@simulated(raft_config=FEW_HEARTBEATS)
async def test_a_voter_with_a_negative_priority_leads_only_if_no_other_can(
    cluster: SimulatedCluster,
) -> None:
    first, small, third = cluster.nodes.values()
    await make_last(cluster, small)
    with pytest.raises(ConfigError, match="priority must fit"):
        Config(raft_config=replace(FEW_HEARTBEATS, priority=1 << 63))
    async with writing(cluster, 0.5):
        async with cluster.client(small.address) as client:
            assert (await client.admin.inspect()).health.priority == -1
        assert await first.raft.admin.transfer_leader() == third.id
        await third.raft.admin.transfer_leader(small.id)
        await cluster.until(lambda: leader_id(cluster) in (first.id, third.id), 3)
        third.crash()
        first.disk_latency = 0.2
        await cluster.leader()
        await cluster.until(lambda: inside(small).part(ClusterHealth).is_suspect(first.id))
        await small.raft.admin.transfer_leader(small.id)
        await asyncio.sleep(12)
        assert leader_id(cluster) == small.id
        third.start()
        await cluster.until(lambda: leader_id(cluster) == third.id, 5)


@simulated()
async def test_a_transfer_ends_when_its_target_stops(cluster: SimulatedCluster) -> None:
    """Writes waited for a whole election timeout, for example during a rolling release."""
    leader = await cluster.leader()
    target = next(node for node in cluster.running() if node is not leader)
    await cluster.wait_applied()
    await asyncio.sleep(0.5)  # the leader learns that the target is connected
    start, transfer = cluster.now, asyncio.create_task(leader.raft.admin.transfer_leader(target.id))
    target.crash(power_lost=False)
    with pytest.raises(OutcomeUnknown, match="before its connection failed"):
        await transfer
    assert leader.raft.is_leader()
    assert not inside(leader).raw.lead_transferee
    assert cluster.now - start < cluster.config.election_timeout / 2
