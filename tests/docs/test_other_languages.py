"""The page on other languages: a client that has only the generated stub."""

from __future__ import annotations

import asyncio
import os
import re
import subprocess
import sys
import sysconfig
from pathlib import Path
from typing import Any

import grpc
import pytest

from examples.support.children import TOP
from raftify import MemStorage, Raft, errors
from raftify.transport.connection.rpc_errors import status_of, typed_error_in
from raftify.wire.raft_service_pb2 import ProposeArgs
from raftify.wire.raft_service_pb2_grpc import RaftServiceStub
from tests.support.ports import free_address

PAGE = (TOP / "docs/programs/other-languages.md").read_text(encoding="utf-8")
SECTION = PAGE.split("\n## Call a state machine\n")[1]


def run_without_raftify(arguments: str, folder: Path) -> str:
    """Run Python with `-S`, which hides the editable installation of raftify."""
    environment = {**os.environ, "PYTHONPATH": sysconfig.get_path("platlib")}
    command = ["sh", "-c", f"'{sys.executable}' -S {arguments}"]
    return subprocess.check_output(command, cwd=folder, env=environment, text=True)


@pytest.mark.real
async def test_the_program_proposes_through_a_follower(tmp_path: Path) -> None:
    (tmp_path / "protos").symlink_to(TOP / "protos")
    run_without_raftify(re.findall(r"python (-m grpc_tools.*)", SECTION)[0], tmp_path)
    server, client = re.findall(r"(?s)```python\n(.*?)```", SECTION)
    (tmp_path / "propose.py").write_text(client)
    names: dict[str, Any] = {"__name__": __name__}
    exec(server, names)
    counter = names["Counter"]
    leader, address = free_address(), free_address()
    async with Raft.bootstrap(1, leader, MemStorage.create(), counter()):
        ticket = await Raft.request_id(address, leader)
        follower = Raft.bootstrap(ticket.reserved_id, address, MemStorage.create(), counter())
        async with follower, grpc.aio.insecure_channel(address) as channel:
            await follower.join_cluster([ticket])
            output = await asyncio.to_thread(run_without_raftify, f"propose.py {address}", tmp_path)
            assert f"$ python propose.py 127.0.0.1:7171\n{output}```" in SECTION
            stub = RaftServiceStub(channel)  # type: ignore[no-untyped-call]
            with pytest.raises(grpc.aio.AioRpcError) as failure:
                await stub.Propose(ProposeArgs(), metadata=[("raftify-forward", "no")])
    error = typed_error_in(failure.value)
    assert isinstance(error, errors.NotLeader)
    assert error.leader_address == leader


def test_the_table_has_the_statuses_of_the_errors() -> None:
    rows = re.findall(r"(?m)^\| (`.*`) \| `([A-Z_]+)` \|", SECTION)
    assert len(rows) == 8
    for kinds, status in rows:
        for kind in re.findall(r"\w+", kinds):
            assert status_of(getattr(errors, kind)("")).name == status
