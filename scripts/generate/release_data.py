"""Write the data of this release to tests/compatibility/releases, so that later ones must open it.

Usage: python -m scripts.generate.release_data

The archive has these files. An existing archive is never replaced.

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
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

import time_machine

from raftify import Raft, RaftServiceClient, create_client
from raftify.version import VERSION
from tests.compatibility.programs import RELEASES, WRITTEN, Words, node_options
from tests.support.cli_process import CliProcess
from tests.support.ports import free_address


@contextmanager
def last_proposal_saved(file: Path) -> Iterator[None]:
    """Save the last call of `RaftServiceClient.propose`."""
    original = RaftServiceClient.propose

    async def call(client: RaftServiceClient, data: bytes, **options: Any) -> bytes:
        response: bytes = await original(client, data, **options)
        saved = {"method": "propose", "request": data.hex(), "response": response.hex()}
        file.write_text(json.dumps(saved))  # noqa: ASYNC240 - a few bytes
        return response

    with patch.object(RaftServiceClient, "propose", call):
        yield


async def fill_machine(raft: Raft, address: str, call: Path) -> None:
    await raft.session().propose(b"ann")
    await raft.admin.block_machines(["early"])
    await raft.admin.make_snapshot()
    await raft.add_learner(2, "127.0.0.1:1", blocking=False)
    await raft.change_config(remove=[2])
    await raft.admin.block_machines(["late"])
    await raft.propose(b"bob")
    with last_proposal_saved(call):
        async with create_client(address) as client:
            await client.session().propose(b"eve")


async def save_running_node(address: str, directory: Path) -> None:
    """Write the files that need the running node. Its data directory is `stopped`."""
    shutil.copytree(directory / "stopped", directory / "crashed")  # as SIGKILL would leave them
    async with CliProcess() as cli:
        await cli.run_json("backup", address, directory / "backup")
    async with create_client(address) as client:
        (directory / "report.json").write_text(json.dumps((await client.admin.inspect()).as_dict()))


async def write_machine(directory: Path) -> None:
    address = free_address()
    async with Raft.open(Words(), **node_options(address, directory / "stopped")) as raft:
        await raft.ready(timeout=60)
        await fill_machine(raft, address, directory / "call.json")
        await save_running_node(address, directory)


def pack(directory: Path) -> bytes:
    """Return an archive without owners. It omits the lock files, which contain process ids."""
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w:xz") as tar:
        for path in sorted(directory.rglob("*")):
            if path.is_file() and not path.name.lower().endswith("lock"):
                member = tarfile.TarInfo(path.relative_to(directory).as_posix())
                member.size = path.stat().st_size
                tar.addfile(member, io.BytesIO(path.read_bytes()))
    return packed.getvalue()


def main() -> None:
    archive = RELEASES / f"{VERSION}.tar.xz"
    if archive.exists():
        sys.exit(f"{archive} exists. Users can have such data, so it must stay as it is")
    host = patch("socket.gethostname", return_value="host")  # a lock stores it
    with TemporaryDirectory() as temporary, time_machine.travel(WRITTEN), host:
        asyncio.run(write_machine(Path(temporary)))
        RELEASES.mkdir(exist_ok=True)
        archive.write_bytes(pack(Path(temporary)))


if __name__ == "__main__":
    main()
