"""Outside loopback, a start from another working directory creates no empty cluster."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from raftify import Config, Raft
from raftify.errors import ConfigError
from raftify.testing import MemoryNetwork
from tests.support.machines import Tally

pytestmark = [pytest.mark.slow, pytest.mark.real]


@pytest.fixture(autouse=True)
def _working_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))


def node(memory: MemoryNetwork, me: str, cluster: list[str], data_dir: str | Path) -> Raft[Tally]:
    config, network = Config(tick_interval=0.02, insecure=True), memory.network(me)
    raft = memory.nodes[me] = Raft.open(
        Tally(), address=me, cluster=cluster, data_dir=data_dir, network=network, config=config
    )
    return raft


async def test_new_nodes_stop_instead_of_creating_a_cluster() -> None:
    memory, cluster = MemoryNetwork(), ["a:1", "b:1", "c:1"]
    nodes = [node(memory, me, cluster, me[0]) for me in cluster]
    runs = [asyncio.create_task(raft.run()) for raft in nodes]
    done, _ = await asyncio.wait(runs, timeout=20, return_when=asyncio.FIRST_COMPLETED)
    with pytest.raises(ConfigError, match="relative data_dir"):
        done.pop().result()
    assert [raft.metrics().last_index for raft in nodes] == [0, 0, 0]
    for raft in nodes:
        await raft.quit()
    await asyncio.gather(*runs, return_exceptions=True)


async def test_a_relative_directory_resumes_and_joins() -> None:
    memory = MemoryNetwork()
    async with node(memory, "a:1", ["a:1"], "~/a") as first:
        await first.propose(b"old")
    async with node(memory, "a:1", ["a:1"], "a"), node(memory, "b:1", ["a:1"], "b") as second:
        await second.ready(timeout=20)
        assert await second.propose(b"old") == b"old:2"


async def test_a_relative_directory_creates_a_cluster_on_loopback() -> None:
    async with node(MemoryNetwork(), "localhost:1", ["localhost:1"], "data") as raft:
        assert await raft.propose(b"new") == b"new:1"


async def test_a_path_from_a_file_with_crlf_creates_no_cluster() -> None:
    with pytest.raises(ConfigError, match="line break"):
        await node(MemoryNetwork(), "localhost:1", ["localhost:1"], "~/data\r").run()
