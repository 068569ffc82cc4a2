"""The HTTP port, the gRPC health service and the exporter, with real nodes."""

from __future__ import annotations

import asyncio
import re
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import aiohttp
import grpc
import pytest
from prometheus_client import CollectorRegistry

from benchmarks.node import Counter
from raftify import (
    Config,
    LmdbStorage,
    MemStorage,
    Raft,
    RaftConfig,
    TlsConfig,
    blocking,
    create_client,
)
from raftify.api.watch import NodeMonitor
from raftify.errors import (
    AddressInUse,
    ConfigError,
    DeadlineExceeded,
    RaftifyError,
    StateMachineError,
)
from raftify.monitoring import export_metrics, serve_http
from raftify.monitoring.diagnosis import derive_status
from raftify.monitoring.poller import ClusterPoller
from raftify.settings.tls import generate_secret
from raftify.testing.suites.child_process import subprocess_environment
from raftify.transport.connection.authority import Authority
from raftify.transport.latency import Latencies
from tests.support import certificates
from tests.support.http import CHUNKED, get, read_until_closed, until
from tests.support.inspection import inside
from tests.support.ports import free_address
from tests.support.reports import report

pytestmark = pytest.mark.real


async def statuses(address: str) -> list[int]:
    return [(await get(address, p))[0] for p in ("/healthz", "/readyz?check=leader", "/readyz")]


def single(address: str = "", **settings: Any) -> Raft[Counter]:
    return Raft.bootstrap(1, address or free_address(), MemStorage(), Counter(), Config(**settings))


@pytest.mark.slow
async def test_the_checks_follow_a_node_through_restore_replay_and_stop(tmp_path: Path) -> None:
    class Slow(Counter):
        async def restore(self, data: bytes) -> None:  # type: ignore[override]
            restoring.set()
            await restored.wait()

        async def apply(self, data: bytes) -> bytes:
            await applied.wait()
            return b""

    restoring, restored, applied = (asyncio.Event() for _ in range(3))
    address, http = free_address(), free_address()
    async with Raft.bootstrap(1, address, LmdbStorage.create(tmp_path, Config()), Counter()) as old:
        await old.propose(b"x")
        await old.admin.make_snapshot()
        await old.propose(b"x")
    (stop_snapshot,) = (tmp_path / "snapshots").glob("*.stop")
    stop_snapshot.unlink()  # like a crash, so that the node replays an entry
    raft = Raft.bootstrap(1, address, LmdbStorage.create(tmp_path, Config()), Slow())
    async with serve_http(raft, http):
        running = asyncio.create_task(raft.run())
        await restoring.wait()
        assert await statuses(http) == [200, 503, 503]
        assert re.search(r"raftify_running{.*} 0", (await get(http, "/metrics"))[1])
        restored.set()
        await raft.wait_for_leader()
        assert await statuses(http) == [200, 200, 503]
        applied.set()
        await until(http, "/readyz", "alive: yes\nleader: yes\ncaught_up: yes\n")
        assert await statuses(http) == [200, 200, 200]
        assert (await get(http, "/readyz?check=count"))[0] == 400
        assert (await get(http, "/"))[0] == 404
        await raft.quit()
        await running
        assert await statuses(http) == [503, 503, 503]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("host", "reason"), [("a.invalid", "starting"), ("127.0.0.1", "waits for")]
)
async def test_serve_responds_while_it_waits(tmp_path: Path, host: str, reason: str) -> None:
    address, http = free_address().replace("127.0.0.1", host), free_address()
    process = await asyncio.create_subprocess_exec(
        Path(sys.executable).with_name("raftify-cli"), "serve", "tests.support.machines:Tally",
        "--address", address, "--cluster", f"{address},{free_address()}", "--data-dir", tmp_path,
        "--http", http, "--console", "--insecure", env=subprocess_environment(),
    )  # fmt: skip
    try:
        await until(http, "/readyz", reason)
        assert await statuses(http) == [200, 503, 503]
        assert re.search(r"raftify_has_leader{.*} 0", (await get(http, "/metrics"))[1])
        assert "<html" in (await get(http, "/"))[1]
    finally:
        process.terminate()
        assert await process.wait() == 0


@pytest.mark.slow
async def test_the_console_uses_the_certificate_of_its_node(tmp_path: Path) -> None:
    http, authority = free_address(), Authority.create(tmp_path / "certs")
    tls = TlsConfig(directory=authority.issue("a", "member", hosts=["127.0.0.1"]))
    async with single(tls=tls) as raft, aiohttp.ClientSession() as session:
        assert raft.admin.inspect().security == "tls"
        async with serve_http(raft, http, console=True):
            page = await session.ws_connect(f"http://{http}/live")
            while (
                not (sample := (await page.receive_json())["sample"])
                or not sample["writes"]["1"]["count"]
            ):
                await raft.propose(b"x")
            assert "raftify_certificate_remaining_seconds{" in (await get(http, "/metrics"))[1]
        async for _ in page:  # the end of the block closes open pages
            pass


@pytest.mark.slow
async def test_only_the_console_checks_the_host_name() -> None:
    async def status_of(path: str, header: str) -> int:
        request = f"GET {path} HTTP/1.0\r\n{header}\r\n\r\n".encode()
        return int((await read_until_closed(http, request)).split()[1])

    http, monitor = free_address(), NodeMonitor("node1:7171", Config())
    async with serve_http(
        Mock(_monitor=monitor), http, console=True, allowed_hosts=["Ops.example"]
    ):
        for header, console_status in {
            "Host: node1.example.org:7180": 403,
            "Host: localhost\r\nOrigin: http://evil.example": 403,
            "Host: ops.example.": 200,
            "Host: node1:7180": 200,
            "Host: 10.0.0.1:7180": 200,
            "Accept: */*": 200,
        }.items():
            assert await status_of("/", header) == console_status
            assert await status_of("/metrics", header) == 200
            assert await status_of("/healthz", header) == 200
            assert await status_of("/readyz?check=alive", header) == 200


@pytest.mark.parametrize(
    ("host", "settings", "expected"),
    [
        ("127.0.0.1", {"insecure": True}, "loopback"),
        ("0.0.0.0", {"insecure": True}, "insecure"),
        ("0.0.0.0", {"secret": generate_secret()}, "secret"),
    ],
)
async def test_a_node_reports_its_protection(
    host: str, settings: dict[str, Any], expected: str, caplog: pytest.LogCaptureFixture
) -> None:
    address, config = free_address(), Config(**settings)
    listen = address.replace("127.0.0.1", host)
    async with (
        Raft.bootstrap(1, address, MemStorage(), Counter(), config, listen_address=listen),
        ClusterPoller([address], config, timeout=10) as poller,
    ):
        assert (await poller.status()).security == expected
    assert caplog.text.count("insecure: ") == (expected == "insecure")


@pytest.mark.slow
@pytest.mark.parametrize("sent", [b"", b"GET /he", b"GET /healthz HTTP/1.1\r\nHost: a\r\n\r\n"])
async def test_the_http_port_limits_its_connections(
    sent: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftify.transport.http_listener._IDLE_SECONDS", 3600)
    http, readers = free_address(), []
    async with single() as raft, serve_http(raft, http), AsyncExitStack() as stack:
        for _ in range(140):
            reader, writer = await asyncio.open_connection(*http.split(":"))
            stack.callback(writer.close)
            writer.write(sent)
            readers.append(reader)
        assert await get(http, "/healthz") == (200, "alive: yes\n")
        for oldest in readers[:-127]:
            with suppress(ConnectionError):
                await oldest.read()  # until the node closes it
        assert not any(reader.at_eof() for reader in readers[-100:])


@pytest.mark.slow
async def test_several_nodes_share_a_registry_that_any_thread_scrapes(tmp_path: Path) -> None:
    registry, addresses = CollectorRegistry(), [free_address(), free_address()]
    config = Config(raft_config=RaftConfig(election_tick=50))  # the leader must not change
    nodes = {
        a: Raft.open(Counter(), address=a, cluster=addresses, data_dir=tmp_path / a, config=config)
        for a in addresses
    }

    def values(name: str) -> list[float]:
        samples = [sample for family in registry.collect() for sample in family.samples]
        return sorted(sample.value for sample in samples if sample.name == f"raftify_{name}")

    async with AsyncExitStack() as stack:
        for node in nodes.values():
            stack.enter_context(export_metrics(node, registry))
        assert values("running") == [0, 0]
        for node in nodes.values():
            await stack.enter_async_context(node)
        for node in nodes.values():
            await node.ready()
            await node.admin.make_snapshot()
        assert await asyncio.to_thread(values, "is_leader") == values("is_leader") == [0, 1]
        assert values("snapshot_duration_seconds_count") == [1, 1]
        for kind in ("commit", "apply", "disk_sync", "send"):
            name = f"{kind}_duration_seconds"
            assert values(f"{name}_bucket")[-1] == values(f"{name}_count")[-1] > 0
        with ThreadPoolExecutor() as pool:  # `result` blocks the event loop
            assert pool.submit(values, "running").result() == [0, 0]
    assert not [*registry.collect()]
    assert not any(inside(node).part(Latencies).exporters for node in nodes.values())


@pytest.mark.slow
def test_a_blocking_program_serves_http(tmp_path: Path) -> None:
    address, http = free_address(), free_address()
    node = blocking.Raft.open(Counter(), address=address, cluster=[address], data_dir=tmp_path)
    with blocking.serve_http(node, http):
        assert asyncio.run(statuses(http)) == [200, 503, 503]
        with node:
            asyncio.run(until(http, "/readyz", "caught_up: yes"))
            assert node.is_leader()


async def test_mistakes_and_missing_extras_are_explained(monkeypatch: pytest.MonkeyPatch) -> None:
    http = free_address()
    async with single() as raft, AsyncExitStack() as stack:
        enter = stack.enter_async_context
        with export_metrics(raft), pytest.raises(ConfigError, match="export it once"):
            stack.enter_context(export_metrics(raft))
        with pytest.raises(TypeError, match="pass a Raft"):
            await enter(serve_http(http, http))
        with pytest.raises(TypeError, match="pass a Raft"):
            await enter(serve_http(create_client(http), http))
        with pytest.raises(ConfigError, match="port"):
            await enter(serve_http(raft, "9171"))
        monkeypatch.setitem(sys.modules, "prometheus_client", None)
        with pytest.raises(ConfigError, match=r"raftify-py\[prometheus\]"):
            export_metrics(raft)
        await enter(serve_http(raft, http))
        status, text = await get(http, "/metrics")
        assert (status, "raftify-py[prometheus]" in text) == (501, True)
        with pytest.raises(AddressInUse):
            await enter(serve_http(raft, http))
        monkeypatch.setitem(sys.modules, "aiohttp", None)
        with pytest.raises(ConfigError, match=r"raftify-py\[http\]"):
            await enter(serve_http(raft, http))


@pytest.mark.slow
async def test_the_status_warns_of_a_failed_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    async def has_warning() -> bool:
        async with ClusterPoller([address], Config(), timeout=10) as poller:
            return any(problem.kind == "snapshot" for problem in (await poller.status()).problems)

    async with single(address := free_address()) as raft:
        await raft.propose(b"x")
        with monkeypatch.context() as patch:
            patch.setattr(Counter, "snapshot", lambda _self: 1 / 0)
            with pytest.raises(StateMachineError):
                await raft.admin.make_snapshot()
        assert await has_warning()
        await raft.admin.make_snapshot()
        assert not await has_warning()


@pytest.mark.slow
async def test_a_new_node_reports_what_it_waits_for(tmp_path: Path) -> None:
    cluster = address, missing = [free_address(), free_address()]
    async with Raft.open(Counter(), address=address, cluster=cluster, data_dir=tmp_path) as node:
        state = inside(node).state
        while not state.start.waiting_for:
            with suppress(DeadlineExceeded):
                await node.ready(timeout=0.1)
        async with ClusterPoller([address], Config(), timeout=10) as poller:
            (problem,) = (await poller.status()).problems
    assert f"waits for an answer of {missing}" in problem.text


@pytest.mark.slow
async def test_the_status_names_the_expired_certificate_of_a_member(tmp_path: Path) -> None:
    authority = certificates.Authority(tmp_path)
    authority.issue("old", certificates.HOST, valid=-certificates.DAY)
    address = free_address()
    poller = ClusterPoller([address], Config(tls=authority.tls("admin")), timeout=10)
    server = grpc.aio.server()  # a node does not start with such a certificate
    pair = authority.key("old").read_bytes(), authority.cert("old").read_bytes()
    server.add_secure_port(address, grpc.ssl_server_credentials([pair]))
    await server.start()
    async with poller:
        await poller.status()
    await server.stop(0)
    members = {"peers": {1: {"address": "n:1"}, 2: {"address": address}}}
    poller.observations.seeds = [address, "n:1"]
    poller.observations.record("n:1", report(1, membership=members), 0)
    problem, warning = derive_status(poller.observations, 0).problems
    assert warning.name == "redundancy"  # the cluster has two voters
    assert problem.text.startswith(f"{address} (node 2) has an expired certificate")


WEBSOCKET = (
    b"GET /live HTTP/1.1\r\nHost: localhost\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
    b"Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n\r\n"
)


@pytest.mark.slow
@pytest.mark.parametrize(
    "data",
    [
        CHUNKED % b"GET /healthz" + b"1\r\na\r\n",
        WEBSOCKET + b"\x89\x80\0\0\0\0",
        WEBSOCKET + b"\x8a\x80\0\0\0\0",
    ],
    ids=["chunk", "ping", "pong"],
)
async def test_the_http_port_closes_a_connection_with_unexpected_data(data: bytes) -> None:
    """A stream of such small parts would block the event loop."""
    async with single() as raft, serve_http(raft, http := free_address(), console=True):
        await read_until_closed(http, data)
        assert await get(http, "/healthz") == (200, "alive: yes\n")


async def test_a_node_that_failed_to_start_is_not_alive(tmp_path: Path) -> None:
    address, http, path = free_address(), free_address(), tmp_path / "data"
    raft = Raft.open(Counter(), address=address, cluster=[address], data_dir=path)
    path.touch()
    async with serve_http(raft, http), AsyncExitStack() as stack:
        with pytest.raises(RaftifyError):
            await stack.enter_async_context(raft)
        assert await statuses(http) == [503, 503, 503]
