"""`MemoryCluster` runs each node and client in memory, and `Clock` sets the time of commands."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from importlib import import_module
from pathlib import Path

import pytest
from fastapi import FastAPI

from raftify import Config
from raftify.errors import ConfigError, NodeStopped, PeerRejected
from raftify_objects import Client, Locks, Node, State, Table, blocking, command, context, query
from raftify_objects.errors import CommandFailed
from raftify_objects.testing import Clock, MemoryCluster
from raftify_objects.testing.plugin import memory_cluster  # noqa: F401 - a fixture

pytestmark = pytest.mark.usefixtures("no_files")


class Votes(State):
    counts: Table[str, int]

    @command(raises=(ValueError,))
    def vote(self, name: str) -> int:
        self.counts[name] = self.counts.get(name, 0) + 1
        if not name:
            raise ValueError("no name")
        return self.counts[name] // (name != "zero")

    @command
    def stamp(self) -> tuple[datetime, float]:
        return context().now, context().elapsed

    @command(every=timedelta(days=1000))
    def reset(self) -> None:
        self.counts.clear()

    @query
    def total(self) -> int:
        return sum(self.counts.values())

    @query
    def last_time(self) -> datetime:
        return context().now


NODE = Node(
    Votes, address="10.0.0.1:7171", cluster=["10.0.0.1:7171", "10.0.0.2:7171"], data_dir="data"
)
STALE = NODE.with_options(stale=True)


@pytest.fixture
def no_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.chdir(tmp_path)
    yield
    assert not [*tmp_path.iterdir()]


@pytest.fixture
def cluster(memory_cluster: MemoryCluster) -> MemoryCluster:  # noqa: F811 - the fixture
    return memory_cluster


async def test_all_nodes_and_clients_of_a_class_share_one_member(cluster: MemoryCluster) -> None:
    node, client = cluster.node(Votes), cluster.client(Votes)
    watches = [await caller.watch() for caller in (node, client)]
    assert [await caller.call(Votes.vote, "a") for caller in (node, client, NODE)] == [1, 2, 3]
    with pytest.raises(ValueError, match="no name"):
        await client.call(Votes.vote, "")
    with pytest.raises(CommandFailed, match="ZeroDivisionError"):
        await node.call(Votes.vote, "zero")
    with pytest.raises(ConfigError, match="cannot send a function"):
        await client.read(lambda votes: votes.counts["a"])
    assert await STALE.read(lambda votes: dict(votes.counts)) == {"a": 3}
    async with Client(Votes, cluster="10.0.0.1:7171") as other, NODE:
        await NODE.ready()
        assert await other.read(Votes.total) == 3
        assert NODE.raft.is_leader()
        assert not NODE.monitor.failure()
    for watch in watches:
        assert [*(await anext(watch)).records(lambda votes: votes.counts)] == [("a", 1)]
        await watch.aclose()


async def test_the_test_sets_the_clock(cluster: MemoryCluster) -> None:
    clock, start = cluster.clock, datetime(2030, 1, 1, tzinfo=UTC)
    clock.advance(5)
    assert await NODE.call(Votes.stamp) == (start + timedelta(seconds=5), 5)
    clock.advance(timedelta(days=400))  # the session expires
    clock.now = later = datetime(2040, 1, 1, tzinfo=UTC)
    for _ in range(2):
        assert await NODE.call(Votes.stamp) == (later, 400 * 86_400 + 5)


async def test_a_query_follows_the_clock_without_a_command(cluster: MemoryCluster) -> None:
    clock = cluster.clock
    await NODE.call(Votes.stamp)
    clock.advance(5)
    assert await NODE.read(lambda _: (context().now, context().elapsed)) == (clock.now, 5)
    clock.now -= timedelta(days=1)
    assert await NODE.read(lambda _: (context().now, context().elapsed)) == (clock.now, 5)


def test_the_clock_of_an_instance() -> None:
    votes = Votes()
    clock = Clock(votes)
    clock.advance(1.5)
    stamped = clock.now
    assert votes.stamp() == (stamped, 1.5)
    clock.advance(1)
    assert votes.last_time() == stamped + timedelta(seconds=1)
    with pytest.raises(ConfigError, match="advance needs"):
        clock.advance(-1)
    with pytest.raises(ConfigError, match="with a time zone"):
        clock.now = stamped.replace(tzinfo=None)
    with pytest.raises(ConfigError, match="needs an instance"):
        Clock(Votes)  # type: ignore[arg-type]  # the mistake


def test_each_block_begins_without_data_and_leaves_nothing() -> None:
    threads = {*threading.enumerate()}
    for _ in range(2):
        with MemoryCluster():
            assert (
                asyncio.run(NODE.call(Votes.vote, "a")) == asyncio.run(NODE.read(Votes.total)) == 1
            )
            with pytest.raises(ConfigError, match="running already"):
                MemoryCluster().__enter__()
    with pytest.raises(NodeStopped):
        asyncio.run(NODE.read(Votes.total))
    for thread in {*threading.enumerate()} - threads:
        thread.join(10)
        assert not thread.is_alive(), thread


def test_the_blocking_api(cluster: MemoryCluster) -> None:
    with blocking.Node(Votes, address="a:1", cluster="a:1", data_dir="data") as node:
        changes = node.watch()
        assert blocking.Client(Votes, cluster="a:1").call(Votes.vote, "a") == 1
        assert (node.read(lambda votes: len(votes.counts)), next(changes).command) == (1, "vote")


def application(*, has_own_lifespan: bool = False) -> FastAPI:
    nodes = [NODE]

    @asynccontextmanager
    async def lifespan(_: FastAPI) -> AsyncIterator[None]:
        address = "10.0.0.1:7171"
        async with Node(Votes, address=address, cluster=address, data_dir="data") as nodes[0]:
            yield

    app = FastAPI(lifespan=lifespan if has_own_lifespan else NODE.lifespan)

    @app.post("/{name}")
    async def vote(name: str) -> int:
        return await nodes[0].call(Votes.vote, name)

    return app


@pytest.mark.parametrize("has_own_lifespan", [False, True])
def test_the_test_client_of_fastapi(cluster: MemoryCluster, has_own_lifespan: bool) -> None:
    from fastapi.testclient import TestClient  # noqa: PLC0415 - it needs httpx2

    http = TestClient(application(has_own_lifespan=has_own_lifespan))
    assert [http.post("/a").json() for _ in range(2)] == [1, 2]  # each in a new event loop
    with http:
        assert http.post("/a").json() == 3
        cluster.clock.advance(timedelta(days=1000))
        assert http.post("/a").json() == 1


async def test_the_asgi_transport_of_httpx(cluster: MemoryCluster) -> None:
    httpx = import_module("httpx2")
    async with httpx.AsyncClient(transport=httpx.ASGITransport(application())) as http:
        assert (await http.post("http://test/a")).json() == 1


def test_the_locks_are_free_in_each_block() -> None:
    client = blocking.Client(Locks, cluster="10.0.0.1:7171")  # as at the top level of a module
    for _ in range(2):
        with MemoryCluster():
            with client.lock("a", wait=0) as held:
                assert [holder.token for holder in held.read(Locks.lock_holders)] == [held.token]
            client.call(Locks.raftify_request_lock, "a", 3600, "a dead holder", b"secret")


class Polls(State):
    counts: Table[str, int]


class MoreVotes(Votes):
    pass


@pytest.mark.usefixtures("memory_cluster")
def test_an_address_belongs_to_one_program() -> None:
    blocking.Client(Votes, cluster="a:1").call(Votes.vote, "a")
    with (
        pytest.raises(PeerRejected, match=r"class Votes, but .* class Locks"),
        blocking.Client(Locks, cluster="a:1") as client,
        client.lock("maintenance"),
    ):
        pass
    with pytest.raises(PeerRejected, match=r"class Votes, but .* class Polls"):
        blocking.Client(Polls, cluster="a:1").watch()
    with pytest.raises(ConfigError, match=r"node\(MoreVotes\)"):
        blocking.Client(MoreVotes, cluster="a:1").read(Votes.total)
    assert blocking.Client(Locks, cluster="b:1").read(Locks.lock_holders) == []
    with pytest.raises(PeerRejected, match="runs the class Locks"):
        blocking.Client(Votes, cluster="b:1").read(Votes.total)


@pytest.mark.usefixtures("memory_cluster")
def test_clusters_at_different_addresses_share_no_data() -> None:
    blocking.Client(Votes, cluster=["a:1", "a:2"]).call(Votes.vote, "a")
    assert blocking.Client(Votes, cluster="a:2").read(Votes.total) == 1
    assert blocking.Client(Votes, cluster="b:1").read(Votes.total) == 0
    with (
        blocking.Node(Votes, address="c:1", cluster="c:1", data_dir="data") as member,
        blocking.Client(Votes, cluster="d:1") as other,
    ):
        member.call(Votes.vote, "a")
        assert blocking.Client(Votes, cluster="c:1").read(Votes.total) == 1
        assert other.read(Votes.total) == 0


@pytest.mark.usefixtures("memory_cluster")
def test_an_invalid_address_is_refused() -> None:
    with pytest.raises(ConfigError, match="invalid address"):
        blocking.Node(Votes, address="a:1", cluster="a:port", data_dir="data").read(Votes.total)


@pytest.mark.usefixtures("memory_cluster")
def test_an_address_belongs_to_one_cluster_id() -> None:
    real = Config(cluster_id="real")
    staging = Config(cluster_id="staging")
    refusal = "a node of cluster 'real', not cluster 'staging'"
    blocking.Client(Votes, cluster="a:1").call(Votes.vote, "a")  # it accepts any name
    node = blocking.Node(Votes, address="a:1", cluster="a:1", data_dir="data", config=real)
    assert node.read(Votes.total) == 1
    for config in (real, None):
        assert blocking.Client(Votes, cluster="a:1", config=config).read(Votes.total) == 1
    with pytest.raises(PeerRejected, match=refusal):
        blocking.Client(Votes, cluster="a:1", config=staging).read(Votes.total)


async def test_a_base_class_uses_the_member_of_its_subclass(cluster: MemoryCluster) -> None:
    await cluster.node(MoreVotes).call(Votes.vote, "a")
    assert await Client(Votes, cluster="a:1").read(Votes.total) == 1
    assert await Client(MoreVotes, cluster="a:1").read(Votes.total) == 1


@pytest.mark.parametrize("has_block", [False, True])
@pytest.mark.parametrize("pause_jobs", [False, True])
async def test_a_node_can_pause_the_jobs(*, has_block: bool, pause_jobs: bool) -> None:
    node = Node(Votes, address="a:1", cluster="a:1", data_dir="unused", pause_jobs=pause_jobs)
    with MemoryCluster() as cluster:
        client = Client(Votes, cluster="a:1")
        await client.call(Votes.vote, "ann")
        if has_block:
            async with node:
                pass
        else:
            await node.read(Votes.total)
        cluster.clock.advance(timedelta(days=1001))
        assert await client.read(Votes.total) == (1 if pause_jobs else 0)
