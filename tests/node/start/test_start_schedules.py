"""`Raft.open`: schedules of events at the start of nodes that broke earlier drafts of its rules.

Each docstring states the schedule. Each test checks that no acknowledged write is lost, and that no
two clusters acknowledge writes.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import pytest

from raftify.errors import JoinRejected, NodeRemoved, OutcomeUnknown, PeerRejected, StorageError
from raftify.node.start.bootstrap import ClusterBootstrap
from raftify.node.start.discovery import ClusterSettings, Discovery
from raftify.settings.config import Config
from raftify.settings.peers import DiscoveryAnswer, Membership
from raftify.storage.interface import StoreIdentity
from raftify.testing.simulation import LinkConditions, SimulatedCluster, simulate
from raftify.transport.outgoing.remote_node import GrpcRemoteNode
from tests.support.inspection import inside
from tests.support.lifecycle import (
    Client,
    Journal,
    Machine,
    add_machines,
    ready,
    set_known,
    start,
    voters,
    with_machines,
)
from tests.support.simulation import FEW_HEARTBEATS

Cluster = SimulatedCluster[Journal]
Schedule = Callable[[Cluster, Client], Awaitable[None]]


@pytest.fixture
def client() -> Client:
    return Client()


def run(schedule: Schedule, seed: int = 0) -> None:
    async def scenario(cluster: Cluster) -> None:
        await schedule(cluster, Client())

    simulate(scenario, machine=Journal, seed=seed, config=Config(raft_config=FEW_HEARTBEATS))


def has_log(machine: Machine) -> bool:
    return machine.storage.durable.last_index > 0


def move(machine: Machine, address: str = "") -> None:
    """Stop the machine and change its address."""
    machine.crash()
    machine.address = address or machine.address.replace(":7000", ":7001")


@with_machines()
async def test_an_old_answer_does_not_allow_a_second_cluster(
    cluster: Cluster, client: Client
) -> None:
    """A, B and C answer each other that they are new. A is cut off, starts again with cluster=[A],
    and writes. B and C still have its answer, and are a majority."""
    a, b, c = machines = add_machines(cluster)
    for machine in machines:
        machine.start()
    await asyncio.sleep(0.4)  # a still listens
    assert all(inside(machine).part(ClusterBootstrap).planned_uid() for machine in machines)
    cluster.network.isolate(a.name)
    a.crash()
    set_known([a], [a])
    await start(a)
    assert await client.write(a)
    await asyncio.sleep(20)
    assert not has_log(b)
    assert not has_log(c)
    cluster.heal()
    await ready(*machines)
    await client.check(*machines)


@with_machines()
async def test_a_majority_of_new_nodes_creates_no_second_cluster(
    cluster: Cluster, client: Client
) -> None:
    """All have the list [A, B, C]. B and C lose their disks while A is cut off."""
    a, b, c = machines = add_machines(cluster)
    await start(*machines)
    assert await client.write(a)
    cluster.network.isolate(a.name)
    for machine in (b, c):
        machine.wipe()
        machine.start()
    await asyncio.sleep(20)
    assert not await client.write(b)
    assert not has_log(b)
    assert not has_log(c)


@pytest.mark.slow
@with_machines()
async def test_new_nodes_wait_for_a_node_that_has_another_list(
    cluster: Cluster, client: Client
) -> None:
    """A starts with cluster=[A] and writes; B has an old answer of A; C starts; B and C have the
    list [A, B, C]."""
    a, b, c = machines = add_machines(cluster)
    set_known([a], [a])
    a.start()
    await asyncio.sleep(2.5)
    b.start()
    await cluster.until(lambda: has_log(a))
    cluster.network.isolate(a.name)
    c.start()
    assert await client.write(a)
    await asyncio.sleep(20)
    assert not has_log(b)
    assert not has_log(c)
    cluster.heal()
    await ready(*machines)
    await client.check(*machines)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["", "B"])
@with_machines()
async def test_a_node_moves_during_the_first_start(
    cluster: Cluster, client: Client, name: str
) -> None:
    """First start in Kubernetes: A has voted for itself, B restarts with a new address."""
    a, b, c = machines = add_machines(cluster)
    for machine in machines:
        machine.start()
    await cluster.until(lambda: has_log(a))
    move(b)
    set_known([b], machines, name=name)
    await start(b)
    await ready(a, c)
    await client.check(*machines)
    assert voters(a) == {"n1", "n2", "n3"}


@pytest.mark.slow
@with_machines()
async def test_another_machine_gets_the_address_of_a_node_during_the_first_start(
    cluster: Cluster, client: Client
) -> None:
    """First start of two nodes: A restarts with a new address, and another machine has A's old
    address."""
    a, b, c = add_machines(cluster, known="AB")
    a.start()
    b.start()
    await asyncio.sleep(1)
    old_address = a.address
    move(a)
    set_known([a], [a, b])
    move(c, old_address)
    set_known([c], [b, c])
    await start(a, c)
    await ready(b)
    await client.check(a, b, c)


@pytest.mark.slow
@pytest.mark.parametrize("tenth_seconds", range(0, 36, 2))
def test_a_disk_is_lost_during_the_first_start(tenth_seconds: int) -> None:
    """First start: B loses its disk; C has an old answer of B, A has an old answer of C."""

    async def schedule(cluster: Cluster, client: Client) -> None:
        a, b, _ = machines = add_machines(cluster)
        for machine in machines:
            machine.start()
        await asyncio.sleep(tenth_seconds / 10)
        b.wipe()
        b.start()
        await ready(*machines)
        await client.check(*machines)
        assert voters(a) == {"n1", "n2", "n3"}

    run(schedule, tenth_seconds)


@pytest.mark.slow
@with_machines()
async def test_an_old_disk_returns_after_the_loss_of_all_disks(
    cluster: Cluster, client: Client
) -> None:
    """All volumes are missing once and a new cluster is created; C has received nothing yet; A
    returns with its old disk while B is down."""
    a, b, c = machines = add_machines(cluster)
    await start(*machines)
    assert await client.write(a)
    disks = {machine: machine.wipe() for machine in machines}
    client.acknowledged.clear()
    for machine in machines:
        machine.start()
    await cluster.until(lambda: has_log(a))
    cluster.network.isolate(c.name)
    await ready(a, b)
    assert await client.write(b)
    b.crash()
    cluster.heal()
    a.mount(disks[a])
    a.start()
    await asyncio.sleep(20)
    assert not await client.write(a)
    assert not await client.write(c)
    await start(b)
    await ready(c)
    await client.check(b, c)


@pytest.mark.slow
@with_machines()
async def test_an_old_disk_returns_to_five_reinstalled_nodes(
    cluster: Cluster, client: Client
) -> None:
    """Five nodes were reinstalled; E starts with its disk from before."""
    *others, e = machines = add_machines(cluster, "ABCDE")
    await start(*machines)
    *_, old_disk = [machine.wipe() for machine in machines]
    await start(*machines)
    assert await client.write(others[0])
    e.mount(old_disk)
    e.start()
    await asyncio.sleep(10)
    assert not await client.write(e)
    await client.check(*others)


@pytest.mark.slow
@with_machines()
async def test_a_new_machine_has_the_old_address_of_a_member(
    cluster: Cluster, client: Client
) -> None:
    """B moves to another address; a new machine D starts at B's old address; B restarts."""
    a, b, c, d = add_machines(cluster, "ABCD", known="ABC")
    await start(a, b, c)
    assert await client.write(a)
    old_address = b.address
    move(b)
    move(d, old_address)
    await start(d)
    await asyncio.sleep(10)
    set_known([b], [a, b, c])
    await start(b)
    await client.check(a, b, c, d)
    assert voters(a) == {"n1", "n2", "n3"}  # the names in the addresses; D has that of B


@pytest.mark.slow
@with_machines()
async def test_the_leader_changes_while_a_node_joins(cluster: Cluster, client: Client) -> None:
    """D joins; the leader changes before the entry that added D is committed."""
    *others, d = machines = add_machines(cluster, "ABCD", known="ABC")
    await start(*others)
    d.start()
    await cluster.until(lambda: inside(d).state.node_id > 0)
    leader = await cluster.leader()
    leader.crash()
    await ready(d)
    await start(leader)
    await client.check(*machines)
    assert len(voters(d)) == 4


@pytest.mark.slow
@with_machines()
async def test_a_replacement_fails_and_another_disk_is_lost(
    cluster: Cluster, client: Client
) -> None:
    """The replacement of B dies as a learner, then C needs a replacement."""
    a, b, c, *others = machines = add_machines(cluster, "ABCDE")
    await start(*machines)
    assert await client.write(a)
    b.wipe()
    b.start()
    await cluster.until(lambda: len(inside(a).membership.conf_state.learners) == 1)
    b.crash()
    c.wipe()
    await start(c)
    await client.check(a, c, *others)
    b.wipe()
    await start(b)
    await client.check(*machines)
    assert len(voters(a)) == 5


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_the_creator_of_a_cluster_loses_its_disk(seed: int) -> None:
    """First start: A votes for itself and calls B; A's disk is lost."""

    async def schedule(cluster: Cluster, client: Client) -> None:
        a, b = add_machines(cluster, "AB")
        a.start()
        b.start()
        await cluster.until(lambda: has_log(a))
        await asyncio.sleep(seed / 4000)
        a.wipe()
        await asyncio.sleep(0.05)  # the request for the vote can be on its way
        if has_log(b):
            pytest.skip("B has voted: this is the loss of a majority")
        await start(a, b) if not b.running else await start(a)
        await ready(b)
        await client.check(a, b)

    run(schedule, seed)


@pytest.mark.slow
@with_machines()
async def test_a_leader_freezes(cluster: Cluster, client: Client) -> None:
    """A leader freezes; B sends pre-votes with a higher term; the leader returns."""
    machines = add_machines(cluster)
    await start(*machines)
    leader = await cluster.leader()
    for _ in range(3):
        leader.freeze()
        await asyncio.sleep(1.5)
        leader.resume()
    await ready(*machines)
    await client.check(*machines)


@pytest.mark.slow
@pytest.mark.parametrize("removes_itself", [False, True])
@with_machines()
async def test_a_leader_removes_one_of_two_voters(
    cluster: Cluster, client: Client, removes_itself: bool
) -> None:
    """A leader removes the other one of two voters, or itself."""
    await start(*add_machines(cluster, "AB"))
    leader = await cluster.leader()
    (other,) = (machine for machine in cluster.running() if machine is not leader)
    removed, left = (leader, other) if removes_itself else (other, leader)
    assert await client.write(leader)
    # A node can stop for its own removal before it has the response. Only `leave` expects that.
    with suppress(*[OutcomeUnknown] * removes_itself):
        await leader.raft.change_config(remove=[removed.id])
    await removed.ended()
    assert isinstance(removed.failure, NodeRemoved)
    await client.check(left)


@pytest.mark.slow
@with_machines()
async def test_the_write_of_the_new_id_fails(
    cluster: Cluster, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """B cannot write its id, but could write the log. A log without an id must not be stored: B
    would start with the id of another node."""
    _, b, _ = machines = add_machines(cluster)
    for machine in machines:
        machine.start()

    def fail(_identity: StoreIdentity, _membership: Membership) -> None:
        raise StorageError("I/O error")

    monkeypatch.setattr(inside(b).storage, "initialize", fail)
    await cluster.until(lambda: not b.running)
    assert isinstance(b.failure, StorageError)
    assert "I/O error" in str(b.failure)
    assert not has_log(b)
    await start(b)
    await client.check(*machines)
    assert inside(b).state.node_id == 2


@pytest.mark.slow
def test_the_log_of_a_first_start(caplog: pytest.LogCaptureFixture) -> None:
    """There is no alarming line. A node with a list that does not protect it warns later."""

    async def scenario(cluster: Cluster) -> None:
        a, b, c, d = machines = add_machines(cluster, "ABCD", known="ABC")
        for machine in (a, b, c):
            machine.start()
            await asyncio.sleep(1)
        await ready(a, b, c)
        await start(d)
        assert (d.id, voters(a)) == (4, {"n1", "n2", "n3", "n4"})
        assert [r.message for r in caplog.records if r.levelno > logging.INFO] == []
        texts = " ".join(r.message for r in caplog.records)
        for text in ("creating a cluster of n1:7000, n2:7000, n3:7000", "(node 4) is a voter now"):
            assert text in texts
        a.crash()
        set_known([a], [a])
        await start(a)
        await asyncio.sleep(1)
        (warning,) = (r for r in caplog.records if r.levelno > logging.INFO)
        assert "`cluster` contains only this node, but its cluster has 4" in warning.message
        a.crash()
        a.settings = ClusterSettings((a.address,), can_create=False)  # this protects it, too
        await start(a)
        await asyncio.sleep(1)
        assert [r for r in caplog.records if r.levelno > logging.INFO] == [warning]
        await Client().check(*machines)

    logger = logging.getLogger("raftify.test")
    with caplog.at_level(logging.INFO, logger.name):
        simulate(scenario, machine=Journal, logger=logger)


@pytest.mark.slow
@pytest.mark.parametrize("order", [(0, 1, 2), (2, 1, 0), (1, 2, 0)])
@with_machines()
async def test_new_nodes_do_not_wait_for_each_other(
    cluster: Cluster, order: tuple[int, int, int]
) -> None:
    """The nodes start at different times. One expects the new cluster before another creates it."""
    machines = add_machines(cluster)
    for position in order:
        machines[position].start()
        await asyncio.sleep(0.033)
    await ready(*machines)
    assert cluster.now < 5


@pytest.mark.slow
@with_machines()
async def test_a_new_machine_with_the_name_of_a_member_stops(
    cluster: Cluster, client: Client
) -> None:
    a, b, c, d = add_machines(cluster, "ABCD", known="ABC")
    for machine, name in ((a, "A"), (b, "B"), (c, "C"), (d, "B")):
        set_known([machine], [a, b, c], name=name)
    await start(a, b, c)
    d.start()
    await d.ended()
    assert isinstance(d.failure, JoinRejected)
    assert "two machines use the name 'B'" in str(d.failure)
    await client.check(a, b, c)
    assert voters(a) == {"n1", "n2", "n3"}


@pytest.mark.slow
@with_machines()
async def test_a_joining_node_is_cut_off(cluster: Cluster, client: Client) -> None:
    """A loses its disk, and its list has only its own address. It finds the cluster, and loses the
    connection before it has joined. It must not create a second cluster."""
    a, *_ = machines = add_machines(cluster)
    await start(*machines)
    assert await client.write(a)
    a.crash()
    a.wipe()
    set_known([a], [a])
    a.start()
    await cluster.until(lambda: inside(a).state.start.joining_cluster_uid != "")
    cluster.network.isolate(a.name)
    await asyncio.sleep(30)
    assert not has_log(a)
    assert "which has answered before" in inside(a).waiting_for
    cluster.heal()
    await ready(*machines)
    await client.check(*machines)


@pytest.mark.slow
@with_machines()
async def test_a_member_without_its_disk_and_a_new_machine_create_no_cluster(
    cluster: Cluster, client: Client
) -> None:
    """A loses its disk while C is down. A and the new machine D have the list [A, D]. B calls only
    A, so D must not create a cluster with A either."""
    a, b, c, d = add_machines(cluster, "ABCD", known="ABC")
    await start(a, b, c)
    assert await client.write(a)
    for machine in (a, b, c):
        machine.crash()
    a.wipe()
    set_known([a, d], [a, d])
    for machine in (a, b, d):
        machine.start()
    await asyncio.sleep(30)
    assert not has_log(a)
    assert not has_log(d)
    await start(c)
    await ready(a, b, d)
    await client.check(a, b, c, d)


@pytest.mark.slow
@with_machines()
async def test_a_rejected_node_and_a_new_machine_create_no_cluster(
    cluster: Cluster, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The same, but the members run, and A cannot call them, for example because of its
    certificate. They still call A."""
    a, b, c, d = add_machines(cluster, "ABCD", known="ABC")
    await start(a, b, c)
    assert await client.write(a)
    a.crash()
    a.wipe()
    set_known([a, d], [a, d])
    a.start()
    await cluster.until(lambda: inside(a).state.start.joining_cluster_uid != "")
    transport = inside(a).transport
    connect, usable = transport.connect, (a.address, d.address)
    monkeypatch.setattr(
        transport, "connect", lambda to: connect(to if to in usable else "blocked:1")
    )
    d.start()
    await asyncio.sleep(30)
    assert not has_log(d)


@pytest.mark.slow
@with_machines()
async def test_a_lost_disk_with_a_long_election_timeout(cluster: Cluster, client: Client) -> None:
    """The leader regards the old node as active for a long time."""
    machines = add_machines(cluster)
    for machine in machines:
        machine.config = Config(tick_interval=2.0)
    await start(*machines, timeout=300)
    lost = next(machine for machine in machines if not machine.leads)
    lost.crash()
    lost.wipe()
    await start(lost, timeout=300)
    for machine in machines:
        assert await client.write(machine, timeout=60)


@pytest.mark.slow
@pytest.mark.parametrize("size", [5, 7])
@with_machines()
async def test_larger_clusters_on_a_slow_network(
    cluster: Cluster, client: Client, size: int
) -> None:
    machines = add_machines(cluster, "ABCDEFG"[:size])
    cluster.network.set_conditions(LinkConditions(delay=0.1, jitter=0.1))
    for machine in machines:
        machine.start()
        await asyncio.sleep(cluster.random.random() * 5)
    await ready(*machines)
    await client.check(*machines)


@pytest.mark.slow
@with_machines()
async def test_a_node_joins_a_busy_leader(cluster: Cluster, client: Client) -> None:
    *others, d = machines = add_machines(cluster, "ABCD", known="ABC")
    await start(*others)
    for machine in others:
        machine.disk_latency = 0.3
    writer = asyncio.gather(*(client.write(others[n % 3]) for n in range(200)))
    await start(d)
    await writer
    await client.check(*machines)


@pytest.mark.slow
def test_a_rejected_request_to_join_is_repeated_once_a_second(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """For example, the certificate of the machine has expired. The node waits for a new one."""
    requests: list[str] = []

    async def reject(raft_addr: str, identity: str, *, timeout: float) -> None:
        requests.append(raft_addr)
        raise PeerRejected("the certificate has expired")

    async def schedule(cluster: Cluster, client: Client) -> None:
        *others, d = machines = add_machines(cluster, "ABCD", known="ABC")
        await start(*others)
        with monkeypatch.context() as patch:
            for machine in others:
                patch.setattr(inside(machine).api, "request_id", reject)
            d.start()
            await asyncio.sleep(20)
        assert 10 <= len(requests) <= 20
        assert "the certificate has expired" in inside(d).waiting_for
        await ready(d)
        await client.check(*machines)

    run(schedule)


@pytest.mark.slow
@with_machines()
async def test_a_node_that_cannot_reach_its_own_address(cluster: Cluster, client: Client) -> None:
    """Some routers do not send packets back to their own network (NAT without hairpin)."""
    machines = add_machines(cluster)
    for machine in machines:
        cluster.network.cut(machine.name, machine.name)
    await start(*machines)
    await client.check(*machines)


@pytest.mark.slow
@with_machines()
async def test_other_names_for_the_addresses(
    cluster: Cluster, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`cluster` contains host names, and the nodes have IP addresses. One name is wrong first.

    Later, the leader rarely asks these names: it knows that they lead to active members."""
    machines = a, b, c = add_machines(cluster)
    names = ("host1:1", "host2:1", "host3:1")
    for machine in machines:
        machine.settings = ClusterSettings(names, can_create=True)
        machine.start()
    await asyncio.sleep(0.05)
    ports = [cluster.network.port(machine.address) for machine in machines]
    wrong = [ports[0], ports[1], ports[1]]
    opened = [
        cluster.network.listen(name, port.host, port.service)
        for name, port in zip(names, wrong, strict=True)
        if port is not None
    ]
    await asyncio.sleep(10)
    assert not any(map(has_log, machines))
    assert "lead to the same node" in inside(a).waiting_for
    cluster.network.close(opened[2])
    assert ports[2] is not None
    cluster.network.listen(names[2], ports[2].host, ports[2].service)
    await ready(a, b, c)
    await client.check(a, b, c)
    asked: list[str] = []
    answer = Discovery.answer

    def count(self: Discovery, caller_address: str, *rest: str) -> DiscoveryAnswer:
        asked.append(caller_address)
        return answer(self, caller_address, *rest)

    monkeypatch.setattr(Discovery, "answer", count)
    await asyncio.sleep(60)
    assert 0 < len(asked) < 60  # a question to each name every second would be 180


@pytest.mark.slow
@with_machines()
async def test_incomplete_dns_responses(cluster: Cluster, client: Client) -> None:
    machines = add_machines(cluster)
    addresses = tuple(machine.address for machine in machines)
    cluster.network.dns_records["cluster:1"] = addresses[:2]
    for machine in machines:
        machine.settings = ClusterSettings(("cluster:1",), 3, can_create=True)
        machine.start()
    await asyncio.sleep(10)
    assert not any(map(has_log, machines))
    assert inside(machines[0]).waiting_for == "3 new nodes; 2 were found"
    cluster.network.dns_records["cluster:1"] = addresses
    await ready(*machines)
    await client.check(*machines)


@pytest.mark.slow
@with_machines()
async def test_settings_that_prevent_a_new_cluster(cluster: Cluster, client: Client) -> None:
    """Two machines have one name; a cluster of another name is at an address; no node may create a
    cluster; the node itself is not in the list."""
    a, b, c = machines = add_machines(cluster)

    async def reason() -> str:
        for machine in machines:
            machine.start()
        await asyncio.sleep(10)
        assert not any(map(has_log, machines))
        for machine in machines:
            machine.crash()
        return inside(a).waiting_for

    set_known([a, b], machines, name="same")
    assert "two nodes have the same `name`" in await reason()
    set_known(machines, machines)
    c.wipe()
    c.config = Config(cluster_id="other")
    assert "this node belongs to cluster 'other'" in await reason()
    c.config = None
    c.wipe()
    addresses = tuple(machine.address for machine in machines)
    for machine in machines:
        machine.settings = ClusterSettings(addresses)
    assert "must not create one" in await reason()
    set_known(machines, [b, c])
    b.settings = c.settings = ClusterSettings(addresses[1:])
    assert "does not contain this node" in await reason()
    # One node that may create the cluster is sufficient.
    set_known([c], machines)
    a.settings = b.settings = ClusterSettings(addresses)
    await start(*machines)
    await client.check(*machines)


@pytest.mark.slow
def test_questions_share_a_connection_until_the_node_has_a_leader(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    questions, closed = Counter[GrpcRemoteNode](), set[GrpcRemoteNode]()
    discover, real_close = GrpcRemoteNode.discover, GrpcRemoteNode.close

    async def count(remote: GrpcRemoteNode, *args: Any, **kwargs: Any) -> DiscoveryAnswer:
        questions[remote] += 1
        return await discover(remote, *args, **kwargs)

    async def close(remote: GrpcRemoteNode) -> None:
        closed.add(remote)
        await real_close(remote)

    @with_machines()
    async def schedule(cluster: Cluster) -> None:
        await start(*add_machines(cluster))
        await asyncio.sleep(12)  # a node that called this one while it was new is asked for 10 s
        assert questions.total() > 5 * len(questions)
        assert closed >= questions.keys()

    monkeypatch.setattr(GrpcRemoteNode, "discover", count)
    monkeypatch.setattr(GrpcRemoteNode, "close", close)
    schedule()
