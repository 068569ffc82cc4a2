"""The HTTP port and the exporter, with a `Node`."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
from prometheus_client import CollectorRegistry

import raftify.blocking
from raftify.errors import RaftifyError
from raftify.monitoring import export_metrics, serve_http
from raftify_objects import Client, Locks, Node, blocking
from tests.monitoring.test_monitoring import statuses
from tests.support.http import until
from tests.support.ports import free_address

pytestmark = pytest.mark.real


async def test_a_node_that_failed_to_start_is_not_alive(tmp_path: Path) -> None:
    address, http, path = free_address(), free_address(), tmp_path / "data"
    node = Node(Locks, address=address, cluster=[address], data_dir=path)
    path.touch()
    async with serve_http(node, http), AsyncExitStack() as stack:
        with pytest.raises(RaftifyError):
            await stack.enter_async_context(node)
        assert await statuses(http) == [503, 503, 503]
        path.unlink()
        await stack.enter_async_context(node)
        assert (await statuses(http))[0] == 200


@pytest.mark.slow
def test_a_blocking_program_serves_http(tmp_path: Path) -> None:
    address, http = free_address(), free_address()
    node = blocking.Node(Locks, address=address, cluster=[address], data_dir=tmp_path)
    with raftify.blocking.serve_http(node, http):
        assert asyncio.run(statuses(http)) == [200, 503, 503]
        with node:
            asyncio.run(until(http, "/readyz", "caught_up: yes"))
            assert node.raft.is_leader()


async def test_a_node_exports_the_metrics_of_its_jobs(tmp_path: Path) -> None:
    address, registry = free_address(), CollectorRegistry()
    node = Node(Locks, address=address, cluster=address, data_dir=tmp_path)
    with export_metrics(node, registry):
        async with node:
            await node.raft.ready()
            values = {s.name: s.value for family in registry.collect() for s in family.samples}
    names = ("running", "jobs_waiting", "jobs_late", "jobs_dead", "jobs_paused")
    assert [values[f"raftify_{name}"] for name in names] == [1, 0, 0, 0, 0]


def test_a_client_has_no_metrics() -> None:
    with pytest.raises(TypeError, match="pass a Raft"):
        export_metrics(Client(Locks, cluster="a:1"))
