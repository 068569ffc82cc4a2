"""`Raft.lifespan` under real web servers."""

from __future__ import annotations

from asyncio.subprocess import Process
from contextlib import AbstractAsyncContextManager
from pathlib import Path

import pytest

from raftify import RaftifyError, create_client
from tests.support.ports import free_address
from tests.support.programs import program, read_until

pytestmark = [pytest.mark.real, pytest.mark.slow]

UVICORN = ("uvicorn", "--port=0")
GUNICORN = ("gunicorn", "--preload", "--bind=127.0.0.1:0", "-k", "uvicorn.workers.UvicornWorker")
STARTED = "Application startup complete"


def server(
    command: tuple[str, ...], path: Path, *cluster: str
) -> AbstractAsyncContextManager[Process]:
    variables = {"ADDRESS": cluster[0], "CLUSTER": ",".join(cluster), "DATA_DIR": str(path)}
    return program("-m", *command, "tests.api.web_program:app", **variables)


async def test_the_server_exits_when_its_node_fails(tmp_path: Path) -> None:
    address = free_address()
    async with server(UVICORN, tmp_path, address) as process, create_client(address) as client:
        await read_until(process, STARTED)
        await client.propose(b"a", timeout=30)
        with pytest.raises(RaftifyError):
            await client.propose(b"broken disk")
        await read_until(process, "StorageError: the disk is broken")
        assert await process.wait() == 1


async def test_a_server_without_a_leader_keeps_its_directory_and_can_stop(tmp_path: Path) -> None:
    cluster = free_address(), free_address()
    async with server(UVICORN, tmp_path, *cluster) as process:
        await read_until(process, STARTED)
        async with server(UVICORN, tmp_path, *cluster) as second:
            await read_until(second, "Workers cannot share a node")
        process.terminate()
        await read_until(process, "Application shutdown complete")


async def test_gunicorn_can_fork_after_the_import(tmp_path: Path) -> None:
    address = free_address()
    async with server(GUNICORN, tmp_path, address) as process, create_client(address) as client:
        try:
            await read_until(process, STARTED)
            assert await client.propose(b"a", timeout=30) == b"a:1"
        finally:
            process.terminate()  # unlike a kill, this also ends the worker
            await process.wait()
