"""`Raft.open` over gRPC, in one process."""

from __future__ import annotations

import asyncio
from contextlib import AbstractAsyncContextManager, suppress
from pathlib import Path
from typing import Any

import pytest

from examples.kvstore.log_store import SqliteStore
from raftify import Config, LmdbStorage, Peers, Raft, RaftConfig
from raftify.concurrency.tasks import InterruptedBlock
from raftify.errors import (
    ConfigError,
    DeadlineExceeded,
    NodeRemoved,
    OutcomeUnknown,
    RaftifyError,
    StateMachineError,
)
from tests.support.machines import Tally
from tests.support.ports import free_address

VALID: dict[str, Any] = {"address": "127.0.0.1:7171", "cluster": ["127.0.0.1:7171"]}


@pytest.mark.parametrize(
    ("wrong", "message", "kind"),
    [
        ({"address": "nowhere"}, "nowhere", ConfigError),
        ({"address": "0.0.0.0:7171"}, "does not identify a machine", ConfigError),
        (
            {"cluster": ["127.0.0.1:7171", "0:7171"]},
            "cluster 0:7171 does not identify",
            ConfigError,
        ),
        ({"peer_address": "[::0]:7172"}, "does not identify a machine", ConfigError),
        ({"cluster": []}, "cluster is empty", ConfigError),
        ({"cluster": 5}, "cluster must be a list", TypeError),
        ({"cluster": ["a b"]}, "a b", ConfigError),
        ({"initial_size": 0}, "initial_size", ConfigError),
        ({"initial_size": "3"}, "initial_size", TypeError),
        ({"name": ""}, "name", ConfigError),
        ({"name": "a\nb"}, "name", ConfigError),
        ({"create": "no"}, "create", TypeError),
        ({"learner": 1}, "learner", TypeError),
        ({"rejoin": 1}, "rejoin", TypeError),
        ({"data_dir": ""}, "data_dir", ConfigError),
        ({"data_dir": 5}, "data_dir", TypeError),
        ({"listen_address": "here"}, "here", ConfigError),
        ({"config": {}}, "config must be a Config", TypeError),
        (
            {"config": Config(initial_peers=Peers({1: "a:1"}))},
            "initial_peers has no effect",
            ConfigError,
        ),
        ({"config": Config(log_dir="elsewhere")}, "log_dir has no effect", ConfigError),
        (
            {"config": Config(lmdb_map_size=1 << 30), "backend": SqliteStore},
            "size has no effect",
            ConfigError,
        ),
    ],
)
async def test_invalid_arguments(
    wrong: dict[str, Any], message: str, kind: type[Exception], tmp_path: Path
) -> None:
    """They raise before anything is created."""
    data_dir = tmp_path / "data"
    with pytest.raises(kind, match=message):
        async with Raft.open(Tally(), **{**VALID, "data_dir": data_dir, **wrong}):
            raise AssertionError("the node was started")
    assert not data_dir.exists()


@pytest.mark.parametrize(
    "setting",
    [
        {"lmdb_map_size": 1 << 30},
        {"entry_cache_bytes": 0},
        {"raft_config": RaftConfig(id=2)},
        {"compacted_log_size_threshold": 0},
    ],
)
def test_bootstrap_rejects_settings_without_effect(setting: dict[str, Any], tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=f"{next(iter(setting))}.* has no effect"):
        Raft.bootstrap(1, "127.0.0.1:1", LmdbStorage.create(tmp_path), Tally(), Config(**setting))


@pytest.mark.real
async def test_a_default_path_stays_one_in_another_working_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = Config()
    monkeypatch.chdir(tmp_path)
    address = free_address()
    async with Raft.open(Tally(), address=address, cluster=address, data_dir="data", config=config):
        assert (tmp_path / "data").exists()


async def test_the_state_machine_is_checked(tmp_path: Path) -> None:
    machine: Any = object()
    with pytest.raises(TypeError, match="AbstractStateMachine"):
        async with Raft.open(machine, data_dir=tmp_path / "data", **VALID):
            raise AssertionError("the node was started")


@pytest.mark.slow
@pytest.mark.real
async def test_a_waiting_node_names_the_reason_and_can_be_cancelled(tmp_path: Path) -> None:
    own, other = free_address(), free_address()
    arguments: Any = {"address": own, "cluster": [own, other], "data_dir": tmp_path}
    async with Raft.open(Tally(), **arguments) as raft:
        with pytest.raises(DeadlineExceeded, match=f"waits for an answer of {other}"):
            await raft.ready(timeout=1)
        with pytest.raises(RaftifyError):
            await raft.propose(b"x", timeout=0.1)

    async def run() -> None:
        async with Raft.open(Tally(), **arguments) as raft:
            entered.set()
            await raft.ready(timeout=60)

    entered = asyncio.Event()
    task = asyncio.create_task(run())
    await entered.wait()
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    async with Raft.open(Tally(), **arguments):
        pass  # the port and the directory were released


@pytest.mark.slow
@pytest.mark.real
async def test_a_failed_node_interrupts_the_block(tmp_path: Path) -> None:
    address, reached_end = free_address(), False

    async def run() -> None:
        nonlocal reached_end
        node = Raft.open(Tally(), address=address, cluster=[address], data_dir=tmp_path)
        async with node as raft:
            await raft.ready(timeout=60)
            with suppress(OutcomeUnknown):
                await raft.propose(b"broken disk")
            await asyncio.Event().wait()
            reached_end = True

    async with asyncio.timeout(60):
        with pytest.raises(StateMachineError, match="apply of Tally raised StorageError"):
            await run()
    assert not reached_end
    task = asyncio.current_task()
    assert task is not None
    assert task.cancelling() == 0


@pytest.mark.slow
@pytest.mark.real
@pytest.mark.parametrize("cancellations", [1, 2])
async def test_a_cancelled_block_stops_the_node_first(tmp_path: Path, cancellations: int) -> None:
    """Also if the task is cancelled again while the node stops."""
    address, is_ready = free_address(), asyncio.Event()
    arguments: Any = {"address": address, "cluster": [address], "data_dir": tmp_path}

    async def run() -> None:
        async with Raft.open(Tally(), **arguments) as raft:
            await raft.ready(timeout=60)
            is_ready.set()
            await asyncio.Event().wait()

    task = asyncio.create_task(run())
    await is_ready.wait()
    for _ in range(cancellations):
        task.cancel()
        await asyncio.sleep(0)
        await asyncio.sleep(0)
    with pytest.raises(asyncio.CancelledError):
        await task
    async with Raft.open(Tally(), **arguments) as raft:
        await raft.ready(timeout=60)


@pytest.mark.parametrize("reaction", ["raise", "continue", "end"])
async def test_an_interrupted_block_leaves_no_cancellation(reaction: str) -> None:
    """A remaining request would cancel later code of the program."""
    has_failed = asyncio.Event()

    async def fail() -> None:
        await asyncio.sleep(0)
        has_failed.set()
        raise RuntimeError

    node = asyncio.create_task(fail())
    with suppress(ZeroDivisionError):
        block = InterruptedBlock(node)
        try:
            if reaction == "end":
                await has_failed.wait()  # the block ends just before the interruption
            else:
                with suppress(asyncio.CancelledError):
                    await asyncio.Event().wait()
                if reaction == "raise":
                    raise ZeroDivisionError
        finally:
            block.end()
    await asyncio.sleep(0)
    assert isinstance(node.exception(), RuntimeError)
    task = asyncio.current_task()
    assert task is not None
    assert task.cancelling() == 0


@pytest.mark.slow
@pytest.mark.real
async def test_a_node_that_was_removed_while_it_was_stopped_joins_at_the_second_start(
    tmp_path: Path,
) -> None:
    addresses = [free_address() for _ in range(3)]

    def open_node(number: int) -> AbstractAsyncContextManager[Raft[Tally]]:
        return Raft.open(
            Tally(),
            address=addresses[number],
            cluster=addresses,
            data_dir=tmp_path / str(number),
            rejoin=True,
        )

    async with open_node(0) as member, open_node(1):
        async with open_node(2) as removed:
            await removed.ready(timeout=60)
            old_id = removed.get_id()
        await member.change_config(remove=[old_id])
        with pytest.raises(NodeRemoved, match="Start it again"):
            async with open_node(2):
                await asyncio.Event().wait()
        async with open_node(2) as again:
            await again.ready(timeout=60)
            assert again.get_id() > old_id


@pytest.mark.slow
@pytest.mark.real
async def test_a_node_with_the_argument_learner_joins_without_a_vote(tmp_path: Path) -> None:
    one, two = free_address(), free_address()
    voter = Raft.open(Tally(), address=one, cluster=one, data_dir=tmp_path / "1")
    learner = Raft.open(Tally(), address=two, cluster=one, data_dir=tmp_path / "2", learner=True)
    async with voter, learner:
        await learner.ready(timeout=60)
        await voter.wait(60).members([voter.get_id()], [learner.get_id()])
