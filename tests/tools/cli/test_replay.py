"""`raftify-cli replay` and `describe logs` on the directories of the coordination service."""

from __future__ import annotations

import asyncio
import json
import shutil
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from raftify import Config, Raft, serve
from raftify.cli.main import main
from raftify.coordination.store.machine import CoordinationMachine
from raftify.coordination.store.operations import Put
from raftify.coordination.store.protocol import COMMANDS
from raftify.coordination.store.state import Coordination
from raftify.errors import Compacted
from raftify.raft.node.start.open_store import open_backend
from raftify.raft.sessions import OPEN_ENTRY, REQUEST, SESSION_PREFIX
from raftify.raft.storage import LogReader
from tests.support.ports import free_address
from tests.support.quick_start import quick_start  # noqa: F401 - a fixture

pytestmark = pytest.mark.real


@dataclass
class Recorded:
    """A stopped node, an index after each key, and a lease whose id depends on the clocks."""

    data: Path
    archive: str
    indexes: dict[str, int]
    lease: int


async def record(path: Path, **settings: Any) -> Recorded:
    address, indexes, archive = free_address(), {}, path / "archive"
    config = Config(
        tick_interval=0.01, archive_compacted_logs=True, compacted_log_dir=archive, **settings
    )
    async with serve(address=address, cluster=address, data_dir=path / "data", config=config) as s:
        raft, caller = s.raft, s._connection.caller
        session = await raft.propose(OPEN_ENTRY)
        request = COMMANDS[b"coordination/1/put"].encode_request([Put(b"\xff")], {})
        entry = REQUEST.pack(SESSION_PREFIX, int.from_bytes(session), 0, 0) + request
        for key in "abc":
            await caller.call(Coordination.put, Put(key.encode(), b"1"))
            indexes[key] = raft.state_machine().last_index
            await raft.propose(entry)  # runs only the first time
            if key != "c":
                await raft.make_snapshot()
        lease = await caller.call(Coordination.grant, 100)
        await caller.call(Coordination.put, Put(b"d", b"\x1b", lease.id))
    return Recorded(path / "data", f"--archive={archive}", indexes, lease.id)


def keys(output: Any) -> str:
    return "".join(kv["key"].get("data", "") for kv in output["state"]["keys"])


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Recorded:
    return asyncio.run(record(tmp_path_factory.mktemp("replay"), snapshot_keep_entries=0))


Replay = Callable[..., Any]


@pytest.fixture
def replay(node: Recorded, capsys: pytest.CaptureFixture[str]) -> Replay:
    """Returns the JSON output after a success, and otherwise the text."""

    def run(*options: str, code: int = 0, data: Path = node.data) -> Any:
        options += () if code else ("--json",)
        capsys.readouterr()
        actual = main(["replay", str(data), *options])
        out, err = capsys.readouterr()
        assert actual == code, out + err
        return out + err if code else json.loads(out)

    return run


def test_duplicates_and_clocks_are_as_on_the_node(
    node: Recorded, replay: Replay, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftify.cli.stored_log._BATCH_BYTES", 100)
    before = (node.data / "log.mdb").stat().st_mtime_ns
    recent, complete = replay(), replay(node.archive)
    assert recent["state"] == complete["state"]
    assert (keys(recent), recent["state"]["revision"]) == ("abcd", 6)
    assert recent["state"]["leases"] == [{"id": node.lease, "ttl": 100}]
    assert recent["snapshot_index"] > node.indexes["b"]
    assert complete["snapshot_index"] is None
    assert (node.data / "log.mdb").stat().st_mtime_ns == before


def test_the_text_has_keys_and_commands(node: Recorded, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["replay", str(node.data)]) == 0
    assert main(["describe", "logs", str(node.data)]) == 0
    output = capsys.readouterr().out
    assert "\na = 1 (revision 2)\n" in output
    assert f"(revision 6, lease {node.lease:x})" in output
    assert "grant(100.0, 0)" in output
    assert "\x1b" not in output


def test_until(node: Recorded, replay: Replay) -> None:
    first = f"--until={node.indexes['a']}"
    assert keys(replay(first, node.archive)) == "a"
    assert keys(replay(f"--until={node.indexes['c']}")) == "abc"
    assert "need a complete --archive" in replay(first, code=2)
    assert "are available" in replay("--until=999", code=2)
    assert "no data of the coordination service" in replay("--until=1", node.archive, code=2)


def test_a_complete_log_needs_no_archive(node: Recorded, replay: Replay, tmp_path: Path) -> None:
    other = asyncio.run(record(tmp_path))
    assert replay(data=other.data)["snapshot_index"] is None
    assert replay("--from-snapshot", data=other.data)["snapshot_index"]
    assert "is not the archive of" in replay(node.archive, data=other.data, code=2)


@pytest.mark.parametrize("missing", [0, -1])
def test_an_archive_with_a_gap(
    node: Recorded, replay: Replay, tmp_path: Path, missing: int
) -> None:
    shutil.copytree(node.data.parent / "archive", tmp_path, dirs_exist_ok=True)
    sorted(tmp_path.iterdir())[missing].unlink()
    assert replay(f"--archive={tmp_path}") == replay()


def test_a_cluster_that_began_with_a_snapshot(
    node: Recorded, replay: Replay, tmp_path: Path
) -> None:
    async def restore() -> None:
        config = Config(bootstrap_from_snapshot=node.data, tick_interval=0.01)
        storage, machine = open_backend("lmdb", tmp_path, config), CoordinationMachine()
        async with Raft.bootstrap(1, free_address(), storage, machine, config) as raft:
            await raft.ready()
            await raft.make_snapshot()

    asyncio.run(restore())
    assert keys(replay(data=tmp_path)) == "ab"


def test_a_compaction_during_the_read(replay: Replay, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail_once(reader: LogReader) -> None:
        monkeypatch.undo()
        raise Compacted("entry 5 was compacted")

    monkeypatch.setattr(LogReader, "entries", fail_once)
    assert keys(replay()) == "abcd"
