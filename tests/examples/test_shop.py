"""examples/shop.py, and the statements of the guide that have no program on their page."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from pathlib import Path
from typing import BinaryIO

import aiohttp
import pytest

from examples.shop import Restock, Shop
from examples.support.children import TOP
from raftify import Config, LmdbStorage, Raft, StreamingStateMachine
from raftify.state_machine import BinaryWriter
from raftify.storage import ArchiveReader
from raftify.testing.simulation import SimulatedCluster, simulate
from tests.docs.pages.blocks import blocks_of
from tests.support.pages import DOCS
from tests.support.ports import free_address, free_port
from tests.support.programs import program, read_until


def test_the_tutorial_builds_the_example() -> None:
    blocks = blocks_of((DOCS / "guide/tutorial.md").read_text(encoding="utf-8"))
    shown = next(block.text for block in blocks if block.file == "shop.py")
    _docstring, code = (TOP / "examples/shop.py").read_text(encoding="utf-8").split("\n\n", 1)
    assert shown == f"# shop.py\n{code}"


def test_calls_take_effect_once_and_in_order_although_the_leader_crashes() -> None:
    async def scenario(cluster: SimulatedCluster[Shop]) -> None:
        await cluster.start(3)
        leader = await cluster.leader()
        async with cluster.client() as client:
            calls = [asyncio.create_task(client.propose(Restock("pear", 1))) for _ in range(100)]
            while not leader.machine.stock:  # noqa: ASYNC110 - there is no event
                await asyncio.sleep(0.0001)
            leader.crash()
            assert await asyncio.gather(*calls) == list(range(1, 101))

    simulate(scenario, machine=Shop, seed=1)


class Deliveries(StreamingStateMachine):
    """Writes its snapshots in two steps."""

    entry_type = Restock

    def __init__(self) -> None:
        self.items: list[str] = []

    def apply(self, entry: Restock) -> int:
        self.items.append(entry.item)
        return len(self.items)

    def write_snapshot(self, file: BinaryWriter) -> Callable[[], None]:
        items = list(self.items)

        def write() -> None:
            for item in items:
                file.write(json.dumps(item).encode() + b"\n")

        return write

    def read_snapshot(self, file: BinaryIO) -> None:
        self.items = [json.loads(line) for line in file]


@pytest.mark.slow
@pytest.mark.real
async def test_the_archive_has_the_entries_of_a_streamed_snapshot(tmp_path: Path) -> None:
    items, machine = ["pear", "plum", "fig"], Deliveries()
    config = Config(compacted_log_dir=str(tmp_path / "archive"))
    storage = LmdbStorage.create(tmp_path / "log")
    async with Raft.bootstrap(1, free_address(), storage, machine, config) as raft:
        await raft.propose_many([Restock(item, 1) for item in items])
        index = await raft.admin.make_snapshot()
        await raft.admin.purge_log(index)
        await raft.wait(30).compacted_index_at_least(index)
    archived = ArchiveReader(tmp_path / "archive").entries(3, 6)
    assert [Restock.decode(entry.data).item for entry in archived] == items
    assert Deliveries.decode(machine.encode()).items == items


@pytest.mark.slow
@pytest.mark.real
async def test_the_web_service_validates_each_request(tmp_path: Path) -> None:
    address, port = free_address(), free_port()
    arguments = f"--address={address}", f"--cluster={address}", f"--data-dir={tmp_path}"
    pear = {"item": "pear", "title": "Pear", "note": "ripe"}
    green = pear | {"title": "Green pear"}
    async with (
        program("examples/shop_api.py", f"--port={port}", *arguments) as server,
        aiohttp.ClientSession(f"http://127.0.0.1:{port}") as http,
    ):

        async def send(method: str, path: str, body: object = None) -> tuple[int, object]:
            async with http.request(method, f"/products{path}", json=body) as response:
                return response.status, await response.json()

        await read_until(server, "Uvicorn running")
        assert await send("GET", "") == (200, [])
        assert await send("POST", "", pear) == (200, pear)
        assert (await send("POST", "", pear | {"title": ""}))[0] == 422
        assert await send("PATCH", "/pear", {"title": "Green pear"}) == (200, green)
        assert await send("PATCH", "/plum", {"note": None}) == (404, {"detail": "no product plum"})
        invalid = {"detail": "Input should be a valid string"}
        assert await send("PATCH", "/pear", {"title": None}) == (422, invalid)
        assert await send("GET", "") == (200, [green])
