"""kube-apiserver and the controller manager store their objects in three members."""

from __future__ import annotations

import asyncio
import base64
import hashlib
import io
import itertools
import json
import os
import random
import re
import signal
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from time import monotonic
from typing import Any

import aiohttp
import pytest

from tests.external.etcd_clients.harness import Report, Servers
from tests.external.programs import require, run, until
from tests.support.ports import free_address

pytestmark = pytest.mark.real

_INSTALL = "install kubernetes-server from conda-forge"
_SECRET_BYTES = 800_000
_NAMESPACE = "/api/v1/namespaces/default"
_MAPS, _SECRETS = f"{_NAMESPACE}/configmaps", f"{_NAMESPACE}/secrets"
_OWN = "labelSelector=test"
#: The type of a change, the name of its object, and the resource version.
Change = tuple[str, str, int]


class Kubernetes:
    """The two programs, and a client that records each acknowledged change."""

    def __init__(self, servers: Servers, directory: Path, http: aiohttp.ClientSession) -> None:
        self._servers, self._directory, self._http = servers, directory, http
        self._address = free_address()
        self.programs = AsyncExitStack()
        #: The data of the ConfigMaps, and the checksums of the Secrets, by their names.
        self.maps: dict[str, str] = {}
        self.secrets: dict[str, bytes] = {}
        self.acknowledged: list[Change] = []
        self.events: list[Change] = []

    async def configure(self) -> None:
        await run(require("openssl", "install it"), "genrsa", "-out", self._directory / "key")
        (self._directory / "tokens").write_text("test,test,test,system:masters\n")
        cluster = {"server": f"https://{self._address}", "insecure-skip-tls-verify": True}
        config = {
            "clusters": [{"name": "a", "cluster": cluster}],
            "users": [{"name": "a", "user": {"token": "test"}}],
            "contexts": [{"name": "a", "context": {"cluster": "a", "user": "a"}}],
            "current-context": "a",
        }
        (self._directory / "config").write_text(json.dumps(config))

    async def start(self) -> None:
        async def is_ready() -> bool:
            return (await self.request("GET", "/readyz"))[0] == 200

        key, port = self._directory / "key", self._address.rpartition(":")[2]
        endpoints = ",".join(f"http://{address}" for address in self._servers.endpoints)
        await self._run(
            "kube-apiserver", f"--etcd-servers={endpoints}", f"--secure-port={port}",
            "--bind-address=127.0.0.1", "--advertise-address=127.0.0.1",
            "--endpoint-reconciler-type=none", f"--cert-dir={self._directory}/certs",
            f"--token-auth-file={self._directory}/tokens", f"--service-account-key-file={key}",
            f"--service-account-signing-key-file={key}", "--service-account-issuer=https://a",
            "--service-cluster-ip-range=10.0.0.0/24",
        )  # fmt: skip
        await until("kube-apiserver", is_ready)
        await self._run(
            "kube-controller-manager", f"--kubeconfig={self._directory}/config",
            "--leader-elect=false", "--secure-port=0", f"--service-account-private-key-file={key}",
        )  # fmt: skip

    async def _run(self, name: str, *arguments: str) -> None:
        with (self._directory / f"{name}.log").open("ab") as log:
            process = await asyncio.create_subprocess_exec(
                require(name, _INSTALL), *arguments, stdout=log, stderr=log
            )
        self.programs.push_async_callback(process.wait)
        self.programs.callback(process.kill)  # it raises if the program has ended early

    async def request(self, method: str, path: str, body: object = None) -> tuple[int, bytes]:
        """Return the status and the body. The status is 0 without a response."""
        try:
            url = f"https://{self._address}{path}"
            data = io.BytesIO(json.dumps(body).encode()) if body else None
            async with self._http.request(method, url, data=data) as response:
                return response.status, await response.read()
        except aiohttp.ClientError as error:
            return 0, str(error).encode()

    async def call(self, method: str, path: str, body: object = None) -> tuple[int, Any]:
        """Repeat a request until its status is not that of a temporary failure."""
        deadline = monotonic() + 90
        while (answer := await self.request(method, path, body))[0] in (0, 429, 500, 503, 504):
            assert monotonic() < deadline, f"{method} {path}: {answer}"
            await asyncio.sleep(0.2)
        return answer[0], json.loads(answer[1])

    async def get(self, path: str) -> Any:
        status, body = await self.call("GET", path)
        assert status == 200, body
        return body

    async def create(self, path: str, name: str, value: str) -> None:
        body = {"metadata": {"name": name, "labels": {"test": ""}}, "data": {"value": value}}
        status, stored = await self.call("POST", path, body)
        if status == 409:  # an attempt without a response has created it
            stored = await self.get(f"{path}/{name}")
        assert status in (201, 409), stored
        if path == _SECRETS:
            self.secrets[name] = _checksum(value)
        else:
            self._record("ADDED", stored)

    async def update(self, name: str, value: str) -> None:
        body = {"metadata": {"name": name, "labels": {"test": ""}}, "data": {"value": value}}
        status, stored = await self.call("PUT", f"{_MAPS}/{name}", body)
        assert status == 200, stored
        self._record("MODIFIED", stored)

    def _record(self, kind: str, stored: Any) -> None:
        self.acknowledged.append(_change(kind, stored))
        self.maps[stored["metadata"]["name"]] = stored["data"]["value"]

    async def stream(self, query: str) -> AsyncIterator[Any]:
        url = f"https://{self._address}{_MAPS}?watch=1&{_OWN}&{query}"
        async with self._http.get(url, timeout=aiohttp.ClientTimeout()) as response:
            async for line in response.content:
                yield json.loads(line)

    async def watch(self, version: int) -> None:
        """Record all events after `version`. A new list would hide a missing one."""
        while True:
            with suppress(aiohttp.ClientError):
                async for event in self.stream(f"resourceVersion={version}"):
                    assert event.get("type") in ("ADDED", "MODIFIED"), event
                    self.events.append(_change(event["type"], event["object"]))
                    version = self.events[-1][2]
            await asyncio.sleep(0.2)

    @asynccontextmanager
    async def watching(self) -> AsyncIterator[None]:
        """Check that one watch receives each change of the block once, and in order."""
        version = int((await self.get(f"{_MAPS}?limit=1"))["metadata"]["resourceVersion"])
        self.acknowledged, self.events = [], []

        async def is_complete() -> bool:
            return bool(self.events) and self.events[-1][2] >= max(c[2] for c in self.acknowledged)

        async with asyncio.TaskGroup() as tasks:
            watch = tasks.create_task(self.watch(version))
            yield
            await until("the last event", is_complete)
            watch.cancel()
        assert self.events == sorted(self.acknowledged, key=lambda change: change[2])

    async def check_objects(self) -> None:
        """Read all objects with a paginated list, a streaming list, and a plain one."""
        listed, token = dict[str, str](), ""
        while True:
            page = await self.get(f"{_MAPS}?{_OWN}&limit=500&continue={token}")
            listed |= {item["metadata"]["name"]: item["data"]["value"] for item in page["items"]}
            if not (token := page["metadata"].get("continue")):
                break
        assert listed == self.maps
        streamed = {}
        options = "sendInitialEvents=true&resourceVersionMatch=NotOlderThan"
        async for event in self.stream(f"{options}&allowWatchBookmarks=true&timeoutSeconds=60"):
            if event.get("type") == "BOOKMARK":
                break
            assert event.get("type") == "ADDED", event
            streamed[event["object"]["metadata"]["name"]] = event["object"]["data"]["value"]
        assert streamed == self.maps
        items = (await self.get(f"{_SECRETS}?{_OWN}"))["items"]
        assert {s["metadata"]["name"]: _checksum(s["data"]["value"]) for s in items} == self.secrets

    async def consistent_reads(self) -> Counter[str]:
        """Count the consistent lists of ConfigMaps by whether the cache has answered them."""
        text = (await self.request("GET", "/metrics"))[1].decode()
        pattern = (
            r'^apiserver_watch_cache_consistent_read_total{fallback="(\w+)".*"configmaps".* (\d+)'
        )
        return Counter({fallback: int(n) for fallback, n in re.findall(pattern, text, re.M)})

    async def check_cache(self) -> None:
        """After a write to another resource, only a progress request brings the cache forward."""
        before = await self.consistent_reads()
        await self.create(_SECRETS, f"progress-{len(self.secrets)}", "YQ==")
        assert len((await self.get(f"{_MAPS}?{_OWN}"))["items"]) == len(self.maps)
        assert [*(await self.consistent_reads() - before)] == ["false"]

    async def check_controllers(self, name: str) -> None:
        """The controller manager creates a ServiceAccount in each new namespace."""

        async def has_account() -> bool:
            path = f"/api/v1/namespaces/{name}/serviceaccounts/default"
            return (await self.call("GET", path))[0] == 200

        await self.call("POST", "/api/v1/namespaces", {"metadata": {"name": name}})
        await until("the controller manager", has_account)


def _checksum(value: str) -> bytes:
    return hashlib.sha256(value.encode()).digest()


def _change(kind: str, stored: Any) -> Change:
    return kind, stored["metadata"]["name"], int(stored["metadata"]["resourceVersion"])


@pytest.fixture
async def kubernetes(servers: Servers, tmp_path: Path) -> AsyncIterator[Kubernetes]:
    connector = aiohttp.TCPConnector(ssl=False)
    headers = {"Authorization": "Bearer test", "Content-Type": "application/json"}
    async with aiohttp.ClientSession(connector=connector, headers=headers) as http:
        kubernetes = Kubernetes(servers, tmp_path, http)
        async with kubernetes.programs:
            await kubernetes.configure()
            await kubernetes.start()
            yield kubernetes


async def _fill(kubernetes: Kubernetes, objects: int, secrets_mb: int) -> None:
    async def create(path: str, numbers: Any, size: int) -> None:
        for number in numbers:
            value = base64.b64encode(random.randbytes(size)).decode()
            await kubernetes.create(path, f"object-{number}", value)

    maps, secrets = iter(range(objects)), range(-(-secrets_mb * 10**6 // _SECRET_BYTES))
    await asyncio.gather(
        create(_SECRETS, secrets, _SECRET_BYTES), *(create(_MAPS, maps, 750) for _ in range(16))
    )


@asynccontextmanager
async def _writing(kubernetes: Kubernetes) -> AsyncIterator[Callable[[], Awaitable[None]]]:
    """Create and update objects inside the block. Yield a function that waits for 40 changes."""
    is_running, numbers = True, itertools.count(len(kubernetes.maps))

    async def write() -> None:
        while is_running:
            await kubernetes.create(_MAPS, name := f"object-{next(numbers)}", "created")
            await kubernetes.update(name, "updated")
            await asyncio.sleep(0.1)

    async def has_reached(count: int) -> bool:
        return len(kubernetes.acknowledged) >= count

    async with asyncio.TaskGroup() as tasks:
        for _ in range(4):
            tasks.create_task(write())
        yield lambda: until("writes", partial(has_reached, len(kubernetes.acknowledged) + 40))
        is_running = False


async def _restart(servers: Servers, indexes: list[int], fault: signal.Signals) -> None:
    for index in indexes:
        os.kill(servers.nodes[index].pid, fault)
    for index in indexes:
        await servers.nodes[index].gone()
        await servers.kill(index)
    for index in indexes:
        await servers.start(index)
    await servers.find_leader()


@pytest.mark.timeout(1200)
async def test_no_object_and_no_event_is_missing(
    kubernetes: Kubernetes, servers: Servers, report: Report, pytestconfig: pytest.Config
) -> None:
    @asynccontextmanager
    async def phase(name: str) -> AsyncIterator[None]:
        start = monotonic()
        yield
        report(f"Kubernetes: {name}", monotonic() - start)
        await kubernetes.check_objects()
        await kubernetes.check_cache()
        await kubernetes.check_controllers(name.replace(" ", "-"))

    async with kubernetes.watching():
        async with phase("creation of the objects"):
            await _fill(kubernetes, pytestconfig.option.objects, pytestconfig.option.secrets_mb)
        async with phase("killed leader"), _writing(kubernetes) as progress:
            await progress()
            async with servers.failed_leader("SIGKILL"):
                await progress()
            await progress()
        async with phase("rolling restart"), _writing(kubernetes) as progress:
            for index in range(3):
                await _restart(servers, [index], signal.SIGTERM)
                await progress()
        async with phase("restart of all members"), _writing(kubernetes) as progress:
            await progress()
            await _restart(servers, [0, 1, 2], signal.SIGKILL)
            await progress()
    # A new kube-apiserver has no earlier events, also with etcd. So a new watch follows.
    async with phase("restart of everything"):
        await kubernetes.programs.aclose()
        await _restart(servers, [0, 1, 2], signal.SIGKILL)
        await kubernetes.start()
    async with kubernetes.watching(), _writing(kubernetes) as progress:
        await progress()
