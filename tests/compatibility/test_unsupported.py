"""The data of still earlier commits opens whole, or gets a refusal that names the cause.

The archive `development` has a folder COMMIT-KIND with `crashed/` and `backup` of one node. The
plain state machine has got five words: two before its snapshot, and three in two sessions after it.
"""

import json

import pytest

from raftify import Config, MemStorage, Raft
from raftify.errors import ConfigError, StorageError
from raftify.storage import LogReader
from tests.compatibility.archives import data_of, node_options, restore, unpack
from tests.compatibility.programs import Words
from tests.support.ports import free_address

pytestmark = [pytest.mark.real, pytest.mark.usefixtures("no_listening", "same_machine")]

TOO_OLD = ["39b6a870-plain", "39b6a870-objects", "43744919-plain", "43744919-objects"]
ADD_ONS = ["3d402f6f-objects", "3b157f8d-objects", "54fb413d-objects", "54fb413d-objects-snapshot"]


async def start(data, address=None):
    """Return the words of a node with the directory `data`."""
    async with Raft.open(Words(), **node_options(address or free_address(), data)) as raft:
        await raft.ready(timeout=30)
        return json.loads(await raft.query(b""))


def contents(directory):
    """Return the files that the version which wrote them would read."""
    paths = [*directory.glob("log.*"), *directory.glob("snapshots/*")]
    return {p.name: p.read_bytes() for p in paths if p.is_file() and not p.name.endswith("lock")}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("folder", "source"),
    [
        *((f"{c}-plain", s) for c in ("3d402f6f", "3b157f8d") for s in ("crashed", "backup")),
        ("3b157f8d-rocksdb", "backup"),
    ],
)
async def test_the_early_format_of_earlier_commits_opens_whole(folder, source, tmp_path):
    unpack("development", tmp_path, folder)
    address = free_address()
    words = await start(data_of(tmp_path, source, address), address)
    assert words == ["ann", "bob", "eve", "joe", "kim"]


@pytest.mark.parametrize("folder", TOO_OLD)
async def test_older_data_is_refused_unchanged(folder, tmp_path, capsys):
    unpack("development", tmp_path, folder)
    before = contents(tmp_path / "crashed")
    with pytest.raises(StorageError, match="development version"):
        await start(tmp_path / "crashed")
    assert contents(tmp_path / "crashed") == before
    assert restore(tmp_path / "backup", tmp_path / "restored", free_address()) != 0
    assert "development version" in capsys.readouterr().err


@pytest.mark.parametrize("folder", ["39b6a870-plain", "43744919-plain"])
async def test_the_advice_for_older_data_works(folder, tmp_path):
    unpack("development", tmp_path, folder)
    config = Config(bootstrap_from_snapshot=tmp_path / "crashed", tick_interval=0.02)
    async with Raft.bootstrap(1, free_address(), MemStorage.create(), Words(), config) as raft:
        assert await raft.propose(b"new") == b"3"
        assert json.loads(await raft.query(b"")) == ["ann", "bob", "new"]


@pytest.mark.slow
@pytest.mark.parametrize("source", ["crashed", "backup"])
@pytest.mark.parametrize("folder", ADD_ONS)
async def test_the_data_of_an_add_on_is_refused(folder, source, tmp_path):
    unpack("development", tmp_path, folder)
    address = free_address()
    data = data_of(tmp_path, source, address)
    with pytest.raises(StorageError, match="add-on"):
        await start(data, address)
    with LogReader.open(data) as log:
        assert source == "backup" or log._contents.format_version == 1


@pytest.mark.slow
async def test_a_client_cannot_make_a_state_look_like_that_of_an_add_on(tmp_path):
    class Register(Words):
        def snapshot(self):
            return "".join(self.words).encode()

        def restore(self, data):
            self.words = [data.decode()]

    options = node_options(free_address(), tmp_path)
    async with Raft.open(Register(), **options) as raft:
        await raft.propose(b"raftify records 1\n")
    async with Raft.open(Register(), **options) as raft:
        assert await raft.query(b"") == b"raftify records 1\n"


async def test_a_log_of_the_removed_rocksdb_backend_is_refused(tmp_path):
    unpack("development", tmp_path, "3b157f8d-rocksdb/crashed")
    with pytest.raises(ConfigError, match="RocksDB"):
        await start(tmp_path)
    assert not (tmp_path / "log.mdb").exists()
