"""Write the data of this release to tests/compatibility/releases, so that later ones must open it.

Usage: python -m scripts.generate.release_data

The archive has these files for each program. An existing archive is never replaced.

    crashed/       a copy of the running node's directory: a snapshot, and entries in the tail file
    stopped/       the directory after a clean stop
    backup         the file of `raftify-cli backup`
    call.json      the last request of a client's session and its response, in hexadecimal
    report.json    the node's answer to `raftify-cli status`
"""

from __future__ import annotations

import asyncio
import io
import json
import shutil
import sys
import tarfile
from collections.abc import Iterator
from contextlib import AsyncExitStack, contextmanager
from decimal import Decimal
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

import time_machine

from raftify import Raft, RaftServiceClient, create_client
from raftify.version import VERSION
from raftify_objects import Client, Node
from tests.compatibility.programs import (
    MTIME_NS,
    PROGRAMS,
    RELEASES,
    WRITTEN,
    Depot,
    Shop,
    open_node,
)
from tests.support.cli_process import CliProcess
from tests.support.ports import free_address


@contextmanager
def last_call_saved(method: str, file: Path) -> Iterator[None]:
    """Save the last call of `method` on the clients that the block creates."""
    original = getattr(RaftServiceClient, method)

    async def call(client: RaftServiceClient, data: bytes, **options: Any) -> bytes:
        response: bytes = await original(client, data, **options)
        saved = {"method": method, "request": data.hex(), "response": response.hex()}
        file.write_text(json.dumps(saved))  # noqa: ASYNC240 - a few bytes
        return response

    with patch.object(RaftServiceClient, method, call):
        yield


async def fill_machine(raft: Raft, address: str, call: Path) -> None:
    await raft.session().propose(b"ann")
    await raft.block_machines(["early"])
    await raft.make_snapshot()
    await raft.add_learner(2, "127.0.0.1:1", blocking=False)
    await raft.change_config(remove=[2])
    await raft.block_machines(["late"])
    await raft.propose(b"bob")
    with last_call_saved("propose", call):
        async with create_client(address) as client:
            await client.session().propose(b"eve")


async def fill_objects(node: Node[Shop], address: str, call: Path) -> None:
    await node.with_options(key="first").call(Shop.order, "ann", Decimal("1.50"))
    await node.raft.make_snapshot()
    await node.call(Shop.order, "bob", Decimal("2.50"))
    with last_call_saved("request", call):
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
    await node.raft.make_snapshot()
    with last_call_saved("request", call):
        async with Client(Depot, cluster=[address]) as client:
            await client.call(Depot.store, "eve", 1)


async def write_program(program: str, directory: Path, cli: CliProcess) -> None:
    address, stopped = free_address(), directory / "stopped"
    async with open_node(program, address, stopped) as node, AsyncExitStack() as stack:
        raft = node if isinstance(node, Raft) else node.raft
        await raft.ready(timeout=60)
        if program == "jobs":
            await stack.enter_async_context(node.lock("report", ttl=3600))
        await globals()[f"fill_{program}"](node, address, directory / "call.json")
        shutil.copytree(stopped, directory / "crashed")  # the files that SIGKILL would leave
        await cli.run_json("backup", address, directory / "backup")
        async with create_client(address) as client:
            (directory / "report.json").write_text(json.dumps((await client.inspect()).as_dict()))


async def write_programs(directory: Path) -> None:
    async with CliProcess() as cli:
        for program in PROGRAMS:
            await write_program(program, directory / program, cli)


def pack(directory: Path) -> bytes:
    """Return an archive without owners. It omits the lock files, which contain process ids."""
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w:xz") as tar:
        for path in sorted(directory.rglob("*")):
            if path.is_file() and not path.name.lower().endswith("lock"):
                member = tarfile.TarInfo(path.relative_to(directory).as_posix())
                member.size = path.stat().st_size
                member.pax_headers = {MTIME_NS: str(path.stat().st_mtime_ns)}
                tar.addfile(member, io.BytesIO(path.read_bytes()))
    return packed.getvalue()


def main() -> None:
    archive = RELEASES / f"{VERSION}.tar.xz"
    if archive.exists():
        sys.exit(f"{archive} exists. Users can have such data, so it must stay as it is")
    host = patch("socket.gethostname", return_value="host")  # a lock stores it
    with TemporaryDirectory() as temporary, time_machine.travel(WRITTEN), host:
        asyncio.run(write_programs(Path(temporary)))
        RELEASES.mkdir(exist_ok=True)
        archive.write_bytes(pack(Path(temporary)))


if __name__ == "__main__":
    main()
