"""The base class `Locks`: its names, its commands for untrusted clients, and the test tools."""

from __future__ import annotations

import asyncio
import json
import math
import os
import threading
from pathlib import Path
from typing import assert_type

import pytest

from addons.objects.tests.locks.depot import Depot, client_of, use
from addons.objects.tests.server.single import single
from addons.objects.tests.support.states import Bank, Members, replicated
from raftify import Config, ConfigError, Peers, Raft
from raftify_objects import (
    Client,
    HeldLock,
    LeaseLost,
    LockHolder,
    Locks,
    State,
    Table,
    WaitTimeout,
    blocking,
    command,
)
from raftify_objects.api.json_calls import read_json, read_methods
from raftify_objects.leader.calls.fences import fence_header
from raftify_objects.server.node import ServedNode
from raftify_objects.testing import Clock, MemoryCluster, check_releases, record_release
from tests.support.ports import free_address


def test_a_class_without_locks_is_refused() -> None:
    with pytest.raises(ConfigError, match="derive it from `Locks`"):
        Client(Bank, cluster="localhost:1").lock("a")


def test_a_class_cannot_replace_a_part_of_locks() -> None:
    class Doors(Locks):
        locks: Table[str, bool]

        @command
        def release_lock(self, name: str) -> None:
            self.locks[name] = False

    class MoreDoors(Doors):
        pass

    class Mixin(State):
        @command
        def raftify_release_lock(self) -> None: ...

    assert MoreDoors().lock_holders() == []
    with pytest.raises(ConfigError, match=r"Mixin\.raftify_release_lock would replace"):
        type("Both", (Mixin, Locks), {})
    with pytest.raises(ConfigError, match=r"Own\.lock_holders would replace"):
        type("Own", (Locks,), {"__annotations__": {"lock_holders": Table[str, str]}})


def test_only_the_secret_of_a_request_renews_or_releases_it() -> None:
    depot = Depot()
    clock = Clock(depot)
    token = depot.raftify_request_lock("a", 10, "host:1", b"secret").token
    thief = depot.raftify_request_lock("a", 10, "host:2", b"other").token
    clock.advance(4)
    # Each client can read the table, and so knows the token and the hash.
    for guess in (b"", b"wrong", depot.raftify_locks["a", token].proof):
        assert depot.raftify_renew_locks([(("a", token), guess)]) == []
        assert not depot.raftify_release_lock("a", token, guess)
        assert not depot.raftify_release_lock("a", None, guess)
    assert not depot.raftify_release_lock("a", token, b"other")
    turn = depot.raftify_pass_expired("a", thief)
    assert turn is not None
    assert turn.blocker == token
    assert depot.lock_holders() == [LockHolder("a", token, "host:1", 6.0, 1)]
    assert depot.raftify_renew_locks([(("a", token), b"secret")]) == [token]
    assert depot.raftify_release_lock("a", None, b"secret")
    assert depot.lock_holders() == [LockHolder("a", thief, "host:2", 6.0, 0)]


def test_the_member_checks_the_limits_of_a_request() -> None:
    depot = Depot()
    for name, ttl, process in [
        ("", 1, ""),
        ("é" * 101, 1, ""),
        ("a", math.nan, ""),
        ("a", math.inf, ""),
        ("a", 0, ""),
        ("a", 1, "x" * 301),
    ]:
        with pytest.raises(ConfigError):
            depot.raftify_request_lock(name, ttl, process, b"")
    with pytest.raises(ConfigError, match="at most 400"):
        depot.raftify_renew_locks([(("a", 1), b"")] * 401)
    assert not depot.raftify_locks
    assert not depot.raftify_request_lock("\0" * 200, 1, "x" * 300, b"").blocker


@replicated(Depot, 1, invariants=False)
async def test_a_forged_fence_fails_alone(members: Members) -> None:
    async with client_of(members) as client, client.lock("a") as held:
        for name, token in [("a", held.token + 1), ("b", held.token), ("\0" * 255, -1)]:
            with pytest.raises(LeaseLost):
                await client._with_fence(fence_header(name, token)).call(Depot.store, 1)
        await held.call(Depot.store, 2)


@replicated(Depot, 1, invariants=False)
async def test_a_watch_of_all_fields_omits_the_locks(members: Members) -> None:
    async with client_of(members) as client:
        everything = await client.watch()
        table = await client.watch(lambda depot: depot.raftify_locks)
        await use(client.lock("a", ttl=0.2), 0.3)
        await client.call(Depot.store, 1)
        assert (await anext(everything)).command == "store"
        assert (await anext(table)).command == "raftify_request_lock"
        await asyncio.gather(everything.aclose(), table.aclose())


@replicated(Depot, 1, invariants=False)
async def test_an_operator_sees_the_holders_but_not_the_other_methods(members: Members) -> None:
    async with client_of(members) as client, client.lock("a") as held:
        names = {method.name for method in await read_methods(client.client, 10)}
        assert names & {*vars(Locks)} == {"lock_holders"}
        answer = await read_json(client.client, "lock_holders", "", 10)
        (holder,) = json.loads(answer.text)
        assert (holder["name"], holder["token"]) == ("a", held.token)


def test_the_release_file_accepts_a_class_with_locks(tmp_path: Path) -> None:
    class Turnstile(Locks):
        visitors: int = 0

        @command
        def enter(self) -> None:
            self.visitors += 1

    record_release(Turnstile, tmp_path / "releases.json", "1.0")
    check_releases(Turnstile, tmp_path / "releases.json")


async def test_locks_in_a_memory_cluster_use_the_real_time() -> None:
    with MemoryCluster() as cluster:
        client = cluster.client(Depot)
        async with cluster.node(Depot) as node:
            async with client.lock("a", ttl=3600) as held:
                assert_type(held, HeldLock[Depot])
                assert_type(await held.call(Depot.store, 1), int)
                cluster.clock.advance(86_400)
                with pytest.raises(WaitTimeout):
                    await use(node.lock("a", wait=0))
                lock = node.lock("a", ttl=3600)
                waiter = asyncio.create_task(lock.__aenter__())
                assert await held.read(Depot.level) == 1
            second = await waiter
            assert await second.read(lambda depot: depot.stock) == 1
        assert second.lost.is_set()


def test_threads_exclude_each_other() -> None:
    with MemoryCluster(), blocking.Client(Depot, cluster="localhost:1") as client:
        lock = client.lock("a", ttl=3600)

        def add() -> None:
            with lock as held:
                held.with_options(timeout=60).call(Depot.store, held.read(Depot.level) + 1)

        threads = [threading.Thread(target=add) for _ in range(4)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        with lock as held:
            assert_type(held, blocking.HeldLock[Depot])
            assert assert_type(held.read(Depot.level), int) == 4
            assert isinstance(held.lost, threading.Event)
            view = held.with_options(timeout=60)
            assert (view.token, view.lost.is_set()) == (held.token, False)
        assert view.lost.is_set()
        with pytest.raises(LeaseLost):
            view.call(Depot.store, 0)


@pytest.mark.real
@pytest.mark.slow
@pytest.mark.skipif(os.name == "nt", reason="Windows has no child processes for commands")
async def test_a_member_with_child_processes(tmp_path: Path) -> None:
    address = free_address()
    node = ServedNode(
        Depot,
        address=address,
        cluster=address,
        data_dir=tmp_path,
        config=Config(tick_interval=0.01, proposal_timeout=60),
    )
    async with node, Client(Depot, cluster=address) as client:
        await node.ready()
        async with node.lock("a", ttl=3600) as held:
            waiter = asyncio.create_task(use(client.lock("a", ttl=3600)))
            await held.call(Depot.store, 1)
            (holder,) = await client.read(Locks.lock_holders)
            assert holder.process.endswith(f":{os.getpid()}")
        await waiter
        with pytest.raises(LeaseLost):
            await held.call(Depot.store, 2)
        kept = await client.lock("b").__aenter__()
    assert kept.lost.is_set()


@pytest.mark.real
@pytest.mark.slow
@pytest.mark.parametrize(("kind", "warnings"), [(Locks, 0), (Depot, 1)])
async def test_only_a_class_of_the_user_gets_the_warning_about_threads(
    kind: type[Locks],
    warnings: int,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.setattr(Raft, "get_peers", lambda _raft: Peers({1: "a:1", 2: "b:1", 3: "c:1"}))
    async with single(kind, tmp_path, is_served=False) as node:
        await node.ready()
    assert caplog.text.count("runs on threads") == warnings
