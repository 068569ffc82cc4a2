"""Write the data of this release to addons/objects/tests/compatibility/releases.

Usage: python -m addons.objects.scripts.release_data

`scripts/generate/release_data.py` of the framework describes the files.
"""

from __future__ import annotations

import asyncio
import json
from decimal import Decimal
from pathlib import Path

from addons.objects.tests.compatibility.programs import RELEASES, Depot, Shop
from raftify_objects import Client, Node
from raftify_objects.host.client_calls import ClientCalls
from scripts.generate.release_data import last_call_saved, save_running_node, write_archive
from tests.compatibility.programs import node_options
from tests.support.cli_process import CliProcess
from tests.support.ports import free_address


async def fill_objects(node: Node[Shop], address: str, call: Path) -> None:
    await node.with_options(key="first").call(Shop.order, "ann", Decimal("1.50"))
    await node.raft.admin.make_snapshot()
    await node.call(Shop.order, "bob", Decimal("2.50"))
    with last_call_saved(ClientCalls, "request", call):
        async with Client(Shop, cluster=[address]) as client:
            await client.call(Shop.order, "eve", Decimal("3.50"))


async def fill_jobs(node: Node[Depot], address: str, call: Path) -> None:
    """Leave two dead letters, a `for_each` after its first record, waiting effects and a pause."""
    await node.call(Depot.store, "ann", 3)
    await node.call(Depot.store, "bob", 2)
    await node.call(Depot.inspect_all)
    async with asyncio.timeout(60), CliProcess() as cli:
        failed: list[str] = []
        while len(failed) < 3:  # two mails, and the inspection of "bob"
            code, output, error = await cli.run("jobs", "list", address, "--json")
            assert code == 0, error
            failed = [line for line in output.splitlines() if json.loads(line)["error"]]
        await cli.run_json("jobs", "pause", address)
    await node.raft.admin.make_snapshot()
    with last_call_saved(ClientCalls, "request", call):
        async with Client(Depot, cluster=[address]) as client:
            await client.call(Depot.store, "eve", 1)


async def write_programs(top: Path) -> None:
    address, directory = free_address(), top / "objects"
    async with Node(Shop, **node_options(address, directory / "stopped")) as shop:
        await shop.raft.ready(timeout=60)
        await fill_objects(shop, address, directory / "call.json")
        await save_running_node(address, directory)

    address, directory = free_address(), top / "jobs"
    async with Node(Depot, **node_options(address, directory / "stopped")) as depot:
        await depot.raft.ready(timeout=60)
        async with depot.lock("report", ttl=3600):
            await fill_jobs(depot, address, directory / "call.json")
            await save_running_node(address, directory)


if __name__ == "__main__":
    write_archive(RELEASES, write_programs)
