"""Invalid arguments and settings raise a typed error immediately."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from raftify.api.client.client import create_client
from raftify.api.raft import Raft
from raftify.core.types import ConfChangeSingle, ConfChangeType, ConfChangeV2
from raftify.errors import (
    ConfChangeRejected,
    ConfigError,
    JoinRejected,
    NodeStopped,
    RaftifyError,
    StorageError,
    StorageLocked,
)
from raftify.storage.lmdb import LmdbStorage
from raftify.storage.memory import MemStorage
from tests.support.local_cluster import LocalCluster, make_config
from tests.support.machines import Tally
from tests.support.ports import free_address


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"tick_interval": 0}, "tick_interval"),
        ({"tick_interval": "0.1"}, "tick_interval"),
        ({"tick_interval": float("nan")}, "tick_interval"),
        ({"tick_interval": float("inf")}, "tick_interval"),
        ({"snapshot_entries": 1.5}, "snapshot_entries"),
        ({"max_pending_requests": True}, "max_pending_requests"),
        ({"max_pending_requests": 0.5}, "max_pending_requests"),
        ({"cluster_id": ""}, "cluster_id"),
        ({"initial_peers": ["a:1"]}, "initial_peers"),
        ({"raft_config": {"election_tick": 3}}, "raft_config"),
        ({"max_message_bytes": 1 << 20}, "max_message_bytes"),
    ],
)
def test_invalid_settings_are_rejected(settings: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        make_config(**settings)


async def bootstrap(**replaced: Any) -> Raft:
    arguments: dict[str, Any] = {
        "node_id": 1,
        "raft_addr": free_address(),
        "log_storage": MemStorage.create(),
        "fsm": Tally(),
        "config": make_config(),
    }
    return Raft.bootstrap(**{**arguments, **replaced})


@pytest.mark.real
@pytest.mark.parametrize(
    ("invalid", "message", "kind"),
    [
        ({"node_id": 0}, "node id", ConfigError),
        ({"node_id": "1"}, "node id", TypeError),
        ({"node_id": -1}, "node id", ConfigError),
        ({"raft_addr": "nowhere"}, "address", ConfigError),
        ({"raft_addr": 7}, "address", TypeError),
        ({"log_storage": "./logs"}, "log_storage", TypeError),
        ({"fsm": object()}, "fsm", TypeError),
        ({"fsm": Tally}, "fsm", TypeError),
        ({"config": {"tick_interval": 1}}, "config", TypeError),
        ({"logger": "stderr"}, "logger", TypeError),
    ],
)
async def test_invalid_arguments_of_bootstrap_are_rejected(
    invalid: dict[str, Any], message: str, kind: type[Exception]
) -> None:
    with pytest.raises(kind, match=message):
        await bootstrap(**invalid)


@pytest.mark.real
async def test_a_closed_storage_is_rejected(tmp_path: Path) -> None:
    storage = LmdbStorage.create(tmp_path, make_config())
    storage.close()
    with pytest.raises(StorageError, match="closed"):
        await bootstrap(log_storage=storage)


@pytest.mark.slow
@pytest.mark.real
async def test_only_one_node_can_use_a_storage(tmp_path: Path) -> None:
    """Two nodes with the same storage object would overwrite each other's log."""
    storage = LmdbStorage.create(tmp_path, make_config())
    raft = await bootstrap(log_storage=storage)
    with pytest.raises(StorageLocked):
        LmdbStorage.create(tmp_path, make_config())
    with pytest.raises(StorageLocked, match="another node in this process uses"):
        await bootstrap(log_storage=storage)
    task = asyncio.create_task(raft.run())
    await raft.wait_for_leader()
    with pytest.raises(StorageLocked, match="another node in this process uses"):
        await bootstrap(log_storage=storage)
    assert await raft.propose(b"x") == b"x:1"
    await raft.quit()
    await task
    again = await bootstrap(log_storage=LmdbStorage.create(tmp_path, make_config()))
    await again.quit()


@pytest.mark.real
async def test_calls_before_run_and_after_quit() -> None:
    raft = await bootstrap()
    assert raft.get_leader_id() == 0
    with pytest.raises(RaftifyError):
        await raft.propose(b"x", timeout=0.05)
    with pytest.raises(RaftifyError):
        await raft.admin.make_snapshot(timeout=0.05)
    await raft.quit()
    await raft.run()
    for call in (
        raft.propose(b"x"),
        raft.read_index(),
        raft.admin.campaign(),
        raft.admin.make_snapshot(),
        raft.leave(),
        raft.admin.transfer_leader(1),
        raft.join_cluster([]),
        raft.wait_for_leader(),
    ):
        with pytest.raises((NodeStopped, JoinRejected)):
            await call


@pytest.mark.real
async def test_a_call_from_another_event_loop_is_rejected() -> None:
    """A node is bound to its event loop. The call would wait forever."""
    raft = await bootstrap()
    task = asyncio.create_task(raft.run())
    await raft.wait_for_leader()
    with pytest.raises(ConfigError, match="event loop"):
        await asyncio.to_thread(lambda: asyncio.run(_propose(raft)))
    assert await raft.propose(b"y") == b"y:1"
    await raft.quit()
    await task


async def _propose(raft: Raft) -> bytes:
    return await raft.propose(b"x", timeout=1)


@pytest.mark.slow
@pytest.mark.real
async def test_invalid_requests_are_rejected(tmp_path: Path) -> None:
    async with LocalCluster(tmp_path) as cluster:
        raft = (await cluster.bootstrap()).raft
        add = ConfChangeSingle(ConfChangeType.ADD_NODE, 7)
        with pytest.raises(ConfChangeRejected, match="no address"):
            await raft.change_config(ConfChangeV2(changes=(add,)))
        with pytest.raises(ConfChangeRejected, match="node 1 has it"):
            await raft.change_config(ConfChangeV2(changes=(add,)), {7: cluster.nodes[1].address})
        with pytest.raises(TypeError):
            await raft.change_config("add 7")  # type: ignore[arg-type]  # invalid on purpose
        with pytest.raises(TypeError, match="bytes"):
            await raft.propose(None)  # type: ignore[call-overload]  # likewise
        with pytest.raises(ConfChangeRejected, match="node 9 is not a member"):
            await raft.admin.transfer_leader(9)
        with pytest.raises(ConfigError, match="address"):
            await raft.change_config(ConfChangeV2(changes=(add,)), {7: "nowhere"})
        with pytest.raises(JoinRejected, match=r"\(node 1\), a member of this cluster"):
            await Raft.request_id(cluster.nodes[1].address, cluster.nodes[1].address)
        assert await raft.propose(b"x") == b"x:1"


@pytest.mark.parametrize("invalid", [5, b"logs", ["logs"]])
def test_an_invalid_log_directory_is_rejected(invalid: Any) -> None:
    with pytest.raises(TypeError, match="log_dir"):
        LmdbStorage.create(invalid)


def test_an_invalid_config_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(TypeError, match="must be a Config"):
        LmdbStorage.create(tmp_path, {"cluster_id": "x"})  # type: ignore[arg-type]  # invalid on purpose


@pytest.mark.parametrize("invalid", [None, 5, [5], []])
def test_a_client_without_an_address_is_rejected(invalid: Any) -> None:
    with pytest.raises(TypeError if invalid else ConfigError):
        create_client(invalid)
