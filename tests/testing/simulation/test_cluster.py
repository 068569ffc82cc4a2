"""`simulate` and `SimulatedCluster`: membership, crashes, stalls, observers and traces."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress

import pytest

from raftify.core.ready import Ready, ReadyQueue
from raftify.core.types import Entry, Message, MessageType, Role
from raftify.errors import RaftifyError, StateMachineError
from raftify.settings.config import Config
from raftify.testing.invariants import AllInvariants
from raftify.testing.simulation import (
    InvariantFailure,
    NodeView,
    Observer,
    SimulatedCluster,
    Trace,
    sequence_diagram,
    simulate,
)
from raftify.testing.simulation.observer import Ended, Restored, Started
from tests.support.inspection import inside
from tests.support.machines import PlainTally, Tally

pytestmark = pytest.mark.slow


class Recording(Observer):
    """Records all calls of its methods."""

    def __init__(self) -> None:
        self.starts: list[tuple[int, int]] = []
        self.ends: list[tuple[int, str]] = []
        self.applied: dict[int, int] = {}
        self.restored: list[int] = []
        self.steps = 0
        self.sent = 0

    def on_start(self, node: NodeView) -> None:
        assert node.running
        assert node.raft is not None
        self.starts.append((node.id, node.start_count))

    def on_end(self, node: NodeView, how: str) -> None:
        assert not node.running
        assert node.raft is None
        self.ends.append((node.id, how))

    def on_step(self, node: NodeView) -> None:
        assert node.raft is not None
        assert node.disk.last_index >= node.disk.snapshot_index
        self.steps += 1

    def on_send(self, node: NodeView, message: Message) -> None:
        assert message.from_ == node.id
        self.sent += 1

    def on_apply(self, node: NodeView, entries: Sequence[Entry], results: Sequence[bytes]) -> None:
        assert len(entries) == len(results)
        assert node.applied == entries[-1].index
        self.applied[node.id] = node.applied

    def on_restore(self, node: NodeView, index: int) -> None:
        self.restored.append(index)


def test_observers_are_called_for_each_event() -> None:
    recording = Recording()

    async def scenario(cluster: SimulatedCluster[Tally]) -> None:
        first, second, third = await cluster.start(3)
        leader = await cluster.leader()
        for number in range(30):
            assert await leader.raft.propose(f"e{number}".encode()) == f"e{number}:1".encode()
        leader.crash()
        await (await cluster.leader()).raft.propose(b"after")
        leader.start()
        await cluster.converge()
        joined = await cluster.join()
        await cluster.converge()
        await joined.leave()
        for node in (first, second, third):
            assert node.machine.order == [*(f"e{number}" for number in range(30)), "after"]
            await node.stop()

    config = Config(snapshot_entries=10, snapshot_keep_entries=2)
    simulate(scenario, machine=Tally, seed=1, config=config, observers=[recording, AllInvariants()])
    assert [start for start in recording.starts if start[0] <= 3 and start[1] == 1] == [
        (1, 1), (2, 1), (3, 1),
    ]  # fmt: skip
    assert sorted(how for _, how in recording.ends) == ["crash", "stop", "stop", "stop", "stop"]
    assert set(recording.applied.values()) != {0}
    assert recording.restored
    assert recording.steps > 100
    assert recording.sent > 100


def test_initialize_bootstraps_a_cluster_with_a_learner() -> None:
    async def scenario(cluster: SimulatedCluster[Tally]) -> None:
        nodes = await cluster.initialize(2, learners=1)
        assert [node.id for node in nodes] == [1, 2, 3]
        conf = inside(await cluster.leader()).membership.conf_state
        assert (conf.voters, conf.learners) == ((1, 2), (3,))
        await (await cluster.leader()).raft.propose(b"x")
        await cluster.converge()
        assert all(node.machine.order == ["x"] for node in nodes)

    simulate(scenario, machine=Tally, seed=1, observers=[AllInvariants()])


def test_waiting_nodes_have_no_cluster_until_initialize() -> None:
    async def scenario(cluster: SimulatedCluster[Tally]) -> None:
        peers = cluster.add_machines(3)
        for node_id in peers:
            cluster.nodes[node_id].start(node_id)
        await asyncio.sleep(30)
        assert all(not inside(node).term for node in cluster.nodes.values())
        await cluster.nodes[2].raft.initialize(peers)
        cluster.nodes[2].crash()
        cluster.nodes[2].start()
        await cluster.leader()
        await cluster.converge()

    simulate(scenario, machine=Tally, seed=2, observers=[AllInvariants()])


@pytest.mark.parametrize("first", [1, 2, 3])
def test_a_static_cluster_starts_with_the_given_leader_and_learners(first: int) -> None:
    async def scenario(cluster: SimulatedCluster[Tally]) -> None:
        await cluster.start(3, learners=2, first_leader=first)
        leader = await cluster.leader()
        assert leader.id == first
        election_timeout = cluster.config.election_timeout
        assert cluster.now < election_timeout
        conf = inside(leader).membership.conf_state
        assert (conf.voters, conf.learners) == ((1, 2, 3), (4, 5))
        await cluster.converge()

    simulate(scenario, machine=Tally, seed=3, observers=[AllInvariants()])


def test_an_error_has_the_seed_in_its_notes() -> None:
    async def scenario(cluster: SimulatedCluster[Tally]) -> None:
        await cluster.start(1)
        await asyncio.sleep(10)
        raise ValueError("found something")

    with pytest.raises(ValueError, match="found something") as caught:
        simulate(scenario, machine=Tally, seed=77)
    assert caught.value.__notes__[0].startswith("seed 77, at 1")


def test_observers_see_each_message_separately() -> None:
    """One iteration of the main loop can process many messages, and a later one can undo the effect
    of an earlier one."""

    class Messages(Observer):
        def __init__(self) -> None:
            self.kinds: list[str] = []
            self.before: tuple[int, Role, int] | None = None
            self.changed = 0

        def on_receive(self, node: NodeView, message: Message) -> None:
            assert self.before is None, "on_step was not called after the last message"
            assert message.to == node.id
            self.before = state_of(node)
            self.kinds.append(message.msg_type.name)

        def on_step(self, node: NodeView) -> None:
            if self.before is not None:
                self.changed += state_of(node) != self.before
            self.before = None

    def state_of(node: NodeView) -> tuple[int, Role, int]:
        core = node.raft
        assert core is not None
        return core.term, core.role, core.raft_log.last_index()

    async def scenario(cluster: SimulatedCluster[Tally]) -> None:
        await cluster.start(3)
        leader = await cluster.leader()
        for _ in range(3):
            await leader.raft.propose(b"x")
        await cluster.converge()

    messages = Messages()
    simulate(scenario, machine=PlainTally, seed=1, observers=[messages, AllInvariants()])
    assert {"REQUEST_VOTE", "REQUEST_VOTE_RESPONSE", "APPEND", "APPEND_RESPONSE"} <= set(
        messages.kinds
    )
    # At least the logs of the followers for each entry, the term of a follower, and the leader's
    # role.
    assert messages.changed >= 2 * 4 + 1


def test_an_invariant_violation_ends_the_simulation() -> None:
    """The runtime handles errors of its components, but must not handle those of observers."""

    class Strict(Observer):
        def on_apply(
            self, node: NodeView, entries: Sequence[Entry], results: Sequence[bytes]
        ) -> None:
            if any(entry.data == b"bad" for entry in entries):
                raise InvariantFailure("Strict", "nowhere", f"node {node.id} applied it")

    async def scenario(cluster: SimulatedCluster[Tally]) -> None:
        await cluster.start(3)
        leader = await cluster.leader()
        await leader.raft.propose(b"good")
        await leader.raft.propose(b"bad")
        raise AssertionError("the simulation continued")

    with pytest.raises(InvariantFailure, match=r"Strict \(nowhere\): node \d applied it"):
        simulate(scenario, machine=PlainTally, seed=1, observers=[Strict()])


def test_an_error_of_the_state_machine_stops_its_node() -> None:
    async def scenario(cluster: SimulatedCluster[Tally]) -> None:
        await cluster.start(1)
        (node,) = cluster.nodes.values()
        with suppress(RaftifyError):
            await node.raft.propose(b"broken disk")
        await node.ended()
        assert isinstance(node.failure, StateMachineError)

    trace = Trace()
    simulate(scenario, machine=Tally, trace=trace)
    assert [e.how for e in trace.events() if isinstance(e, Ended)] == ["StateMachineError"]


def test_a_wiped_node_is_rejected_under_its_old_id_and_joins_under_a_new_one() -> None:
    async def scenario(cluster: SimulatedCluster[Tally]) -> None:
        nodes = await cluster.start(3)
        await (await cluster.leader()).raft.propose(b"x")
        wiped = next(node for node in nodes if not node.raft.is_leader())
        old_id = wiped.id
        wiped.wipe()
        wiped.start(old_id)
        await wiped.ended()
        # Either the other nodes reject it, or it detects that it has lost acknowledged entries.
        assert "wiped" in str(wiped.failure)
        await (await cluster.leader()).raft.change_config(remove=[old_id])
        wiped.storage.wipe()
        await cluster.rejoin(wiped)
        assert wiped.id not in (0, old_id)
        await cluster.converge()
        assert wiped.machine.order == ["x"]

    simulate(scenario, machine=Tally, seed=3)


def test_a_leader_steps_down_if_its_disk_is_stalled_or_it_is_frozen() -> None:
    async def scenario(cluster: SimulatedCluster[Tally]) -> None:
        await cluster.start(3)
        leader = await cluster.leader()
        leader.stall()
        call = asyncio.create_task(leader.raft.propose(b"x", timeout=30))
        await cluster.until(lambda: not leader.raft.is_leader(), timeout=30)
        leader.unstall()
        assert await call == b"x:1"
        second = await cluster.leader()
        second.freeze()
        third = await cluster.leader()
        assert third is not second
        second.resume()
        await cluster.converge()

    simulate(scenario, machine=Tally, seed=2)


def test_trace_text_and_sequence_diagram() -> None:
    trace = Trace()

    async def scenario(cluster: SimulatedCluster[Tally]) -> None:
        await cluster.start(3)
        leader = await cluster.leader()
        await leader.raft.propose(b"x")
        leader.crash()
        cluster.network.cut("n1", "n2")
        await asyncio.sleep(2)

    simulate(scenario, machine=Tally, trace=trace)
    text = trace.text()
    assert text.count("\n") == len(trace.events()) == trace.count
    assert "is leader in term" in text
    assert "ends: crash" in text
    page = sequence_diagram(trace.events(), "seed 0")
    assert page.count('class="lane"') == 3
    assert page.count('class="sent"') > 20
    assert page.count('class="dead"') == 1
    assert "seed 0" in page


def test_a_trace_keeps_the_last_events_and_the_digest_of_all() -> None:
    async def scenario(cluster: SimulatedCluster[Tally]) -> None:
        await cluster.start(3)
        await asyncio.sleep(2)

    whole, part = Trace(), Trace(keep=10)
    simulate(scenario, machine=Tally, trace=whole)
    simulate(scenario, machine=Tally, trace=part)
    assert part.events() == whole.events()[-10:]
    assert part.digest() == whole.digest()
    assert not any(isinstance(event, Started | Restored) for event in part.events())


@pytest.mark.parametrize("size", [1, 3])
def test_observers_see_each_read_request_and_its_result(size: int) -> None:
    """Invariants about reads need both. A sole voter returns the result in the same iteration."""

    class Reads(Observer):
        def __init__(self) -> None:
            self.requests: list[bytes] = []
            self.results: dict[bytes, int] = {}

        def on_receive(self, node: NodeView, message: Message) -> None:
            if message.msg_type is MessageType.READ_INDEX:
                assert (message.from_, message.to) == (0, node.id)
                self.requests.append(message.entries[0].data)

        def on_step(self, node: NodeView) -> None:
            assert node.raft is not None
            for state in node.raft.read_states:
                assert state.request_ctx in self.requests
                self.results[state.request_ctx] = state.index

    async def scenario(cluster: SimulatedCluster[Tally]) -> None:
        await cluster.start(size)
        leader = await cluster.leader()
        for _ in range(2):
            await leader.raft.propose(b"x")
            indexes.append(await leader.raft.read_index())

    indexes: list[int] = []
    reads = Reads()
    simulate(scenario, machine=PlainTally, seed=1, observers=[reads, AllInvariants()])
    # `cluster.leader()` has sent read requests, too.
    assert [reads.results[context] for context in reads.requests][-2:] == indexes


@pytest.mark.parametrize("what", ["entries", "snapshot"])
def test_a_missing_must_sync_is_detected(what: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """A storage may delay writes without `must_sync`. The simulated storage syncs every write."""
    original = ReadyQueue.open

    def without_sync(self: ReadyQueue) -> Ready:
        ready = original(self)
        if ready.entries if what == "entries" else not ready.snapshot.is_empty():
            ready.must_sync = False
        return ready

    async def scenario(cluster: SimulatedCluster[Tally]) -> None:
        await cluster.start(1)
        leader = await cluster.leader()
        await leader.raft.propose(b"x")
        await leader.raft.admin.purge_log(await leader.raft.admin.make_snapshot())
        await cluster.join()
        await cluster.converge(5)

    simulate(scenario, machine=PlainTally, seed=1)
    monkeypatch.setattr(ReadyQueue, "open", without_sync)
    with pytest.raises(InvariantFailure, match="SyncsItsLog"):
        simulate(scenario, machine=PlainTally, seed=1)


def test_until_finds_a_short_state_and_rarely_checks_without_events() -> None:
    async def scenario(cluster: SimulatedCluster[Tally]) -> None:
        state, checks = list[str](), list[float]()

        def holds() -> bool:
            checks.append(cluster.now)
            return bool(state)

        cluster.loop.call_later(1.0123, state.append, "set")
        cluster.loop.call_later(1.0129, state.clear)
        await cluster.until(holds)
        assert len(checks) < 30
        await cluster.until(lambda: cluster.now > 2)
        assert cluster.now < 2.06

    simulate(scenario, machine=Tally)


@pytest.mark.parametrize("kind", [pytest.fail.Exception, asyncio.CancelledError])
def test_a_call_passes_on_each_exception(kind: type[BaseException]) -> None:
    async def fail(_: object) -> None:
        raise kind

    async def scenario(cluster: SimulatedCluster[Tally]) -> None:
        await cluster.start(1)
        node = await cluster.leader()
        async with asyncio.timeout(1) as limit:
            with pytest.raises(kind):
                await node.call(fail)
        assert not limit.expired()

    simulate(scenario, machine=Tally)
