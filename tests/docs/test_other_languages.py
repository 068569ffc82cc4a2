"""The page on other languages: a client that has only the generated stub."""

from __future__ import annotations

import asyncio
import os
import re
import subprocess
import sys
import sysconfig
import uuid
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from hashlib import blake2b
from pathlib import Path
from typing import Any

import grpc
import pytest

from examples.shop import Shop
from examples.support.children import TOP
from raftify import MemStorage, Raft, errors
from raftify.transport.connection.rpc_errors import status_of, typed_error_in
from raftify.wire.raft_service_pb2 import Empty, ProposeArgs, QueryRequest, WaitForChangeRequest
from raftify.wire.raft_service_pb2_grpc import RaftServiceStub
from tests.support.ports import free_address

pytestmark = pytest.mark.slow


PAGE = (TOP / "docs/guide/other-languages.md").read_text(encoding="utf-8")
PROPOSE, REPEAT = re.findall(r"(?s)```python\n(.*?)```", PAGE)
RESTOCK = b'{"Restock":{"item":"pear","count":1}}'


def run_without_raftify(arguments: str, folder: Path) -> str:
    """Run Python with `-S`, which hides the editable installation of raftify."""
    environment = {**os.environ, "PYTHONPATH": sysconfig.get_path("platlib")}
    command = ["sh", "-c", f"'{sys.executable}' -S {arguments}"]
    return subprocess.check_output(command, cwd=folder, env=environment, text=True)


@asynccontextmanager
async def shops() -> AsyncIterator[tuple[Raft[Any], Raft[Any], str, str]]:
    """Run the shop. Yield a leader, a follower, and their addresses."""
    first, second = free_address(), free_address()
    async with Raft.bootstrap(1, first, MemStorage.create(), Shop()) as leader:
        ticket = await Raft.request_id(second, first)
        follower = Raft.bootstrap(ticket.reserved_id, second, MemStorage.create(), Shop())
        async with follower:
            await follower.join_cluster([ticket])
            yield leader, follower, first, second


async def error_of(call: Any) -> errors.RaftifyError | None:
    with pytest.raises(grpc.aio.AioRpcError) as failure:
        await call
    return typed_error_in(failure.value)


@pytest.mark.real
async def test_the_programs_propose_and_repeat_through_a_follower(tmp_path: Path) -> None:
    (tmp_path / "protos").symlink_to(TOP / "protos")
    run_without_raftify(re.findall(r"python (-m grpc_tools.*)", PAGE)[0], tmp_path)
    async with shops() as (_, follower, leader_address, address):
        for name, program in (("propose.py", PROPOSE), ("repeat.py", REPEAT)):
            (tmp_path / name).write_text(program)
            output = await asyncio.to_thread(run_without_raftify, f"{name} {address}", tmp_path)
            assert f"$ python {name} 127.0.0.1:7171\n{output}```" in PAGE
        assert "first attempt: b'3'\nrepetition: b'3'\n" in output
        assert await follower.read(lambda shop: shop.stock["pear"]) == 5 - 2 - 2
        async with grpc.aio.insecure_channel(address) as channel:
            stub = RaftServiceStub(channel)  # type: ignore[no-untyped-call]
            error = await error_of(
                stub.Propose(ProposeArgs(), metadata=[("raftify-forward", "no")])
            )
    assert isinstance(error, errors.NotLeader)
    assert error.leader_address == leader_address


@pytest.mark.real
async def test_calls_in_flight_keep_their_order_and_results_at_the_next_leader() -> None:
    async with (
        shops() as (leader, follower, _, address),
        grpc.aio.insecure_channel(address) as channel,
    ):
        stub = RaftServiceStub(channel)  # type: ignore[no-untyped-call]
        since = (await stub.GetPeers(Empty())).applied_index
        tag = {"caller": uuid.uuid4().bytes, "since": since}
        seven = ProposeArgs(msg=RESTOCK, number=7, **tag)
        eight = ProposeArgs(msg=RESTOCK, number=8, after=7, lowest_pending=7, **tag)
        nine = ProposeArgs(msg=RESTOCK, number=9, after=8, lowest_pending=7, **tag)

        assert (await stub.Propose(seven)).result == b"1"
        assert type(await error_of(stub.Propose(nine))) is errors.Rejected
        assert (await stub.Propose(eight)).result == b"2"
        assert (await stub.Propose(nine)).result == b"3"

        await leader.admin.transfer_leader(follower.get_id())
        results = [(await stub.Propose(call)).result for call in (seven, eight, nine)]
        assert results == [b"1", b"2", b"3"]
        assert await follower.read(lambda shop: shop.stock["pear"]) == 3


@pytest.mark.real
async def test_a_call_can_be_repeated_at_another_member() -> None:
    async with (
        shops() as (leader, _, leader_address, address),
        grpc.aio.insecure_channel(leader_address) as first,
        grpc.aio.insecure_channel(address) as second,
    ):
        stubs = [RaftServiceStub(each) for each in (first, second)]  # type: ignore[no-untyped-call]
        since = (await stubs[0].GetPeers(Empty())).applied_index
        call = ProposeArgs(msg=RESTOCK, caller=uuid.uuid4().bytes, number=1, since=since)
        assert [(await stub.Propose(call)).result for stub in stubs] == [b"1", b"1"]
        call.caller = bytes(11)
        assert type(await error_of(stubs[1].Propose(call))) is errors.ConfigError
        assert await leader.read(lambda shop: shop.stock["pear"]) == 1


@pytest.mark.real
async def test_a_call_after_a_refused_one_needs_another_predecessor() -> None:
    async with shops() as (*_, address), grpc.aio.insecure_channel(address) as channel:
        stub = RaftServiceStub(channel)  # type: ignore[no-untyped-call]
        since = (await stub.GetPeers(Empty())).applied_index
        tag = {"caller": uuid.uuid4().bytes, "since": since, "lowest_pending": 7}
        await stub.Propose(ProposeArgs(msg=RESTOCK, number=7, **tag))
        eight = ProposeArgs(msg=bytes(7_000_000), number=8, after=7, **tag)
        assert type(await error_of(stub.Propose(eight))) is errors.ProposalTooLarge
        nine = ProposeArgs(msg=RESTOCK, number=9, after=8, **tag)
        assert type(await error_of(stub.Propose(nine))) is errors.Rejected
        nine.after = 7
        assert (await stub.Propose(nine)).result == b"2"


def test_the_table_has_the_statuses_of_the_errors() -> None:
    rows = re.findall(r"(?m)^\| (`.*`) \| `([A-Z_]+)` \|", PAGE)
    assert len(rows) == 11
    for kinds, status in rows:
        for kind in re.findall(r"\w+", kinds):
            assert status_of(getattr(errors, kind)("")).name == status


@pytest.mark.real
async def test_a_stub_waits_for_a_change_on_a_follower() -> None:
    query = b'{"InStock":{"item":"pear"}}'
    async with shops() as (_, _, _, second), grpc.aio.insecure_channel(second) as channel:
        stub = RaftServiceStub(channel)  # type: ignore[no-untyped-call]
        result = (await stub.Query(QueryRequest(data=query))).result
        hashes = [blake2b(result, digest_size=16).digest()]
        request = WaitForChangeRequest(queries=[query], hashes=hashes, timeout_ms=2000)
        assert not (await stub.WaitForChange(request)).positions
        request.timeout_ms = 20_000
        waiting = stub.WaitForChange(request)
        await stub.Propose(ProposeArgs(msg=RESTOCK))
        assert (await waiting).positions == [0]
