"""With a secret, no example lets a caller without it administer the cluster."""

from __future__ import annotations

from collections.abc import Callable
from http import HTTPStatus
from pathlib import Path

import pytest

from raftify.settings.tls import generate_secret
from tests.examples.kvstore_node import KvNode
from tests.examples.memstore_node import MemstoreNode
from tests.examples.web_node import WebNode

pytestmark = [pytest.mark.slow, pytest.mark.real, pytest.mark.timeout(300)]


@pytest.fixture(autouse=True, params=["RAFTIFY_SECRET", "RAFTIFY_SECRET_FILE"])
def secret(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    value: str = generate_secret()
    if request.param == "RAFTIFY_SECRET_FILE":
        file = tmp_path / "raftify.secret"
        file.touch(0o600)
        file.write_text(value)
        value = str(file)
    monkeypatch.setenv(request.param, value)


def matchengine_node(directory: Path) -> WebNode:
    return WebNode(
        directory, "-m", "examples.matchengine", "--raft-addr", "{raft}",
        "--http-addr", "{http}", "--log-dir", "{dir}",
    )  # fmt: skip


@pytest.mark.parametrize("new_node", [KvNode, matchengine_node])
async def test_the_routes_of_openraft_are_refused(
    new_node: Callable[[Path], WebNode], tmp_path: Path
) -> None:
    requests = {
        "/change-membership": b"[1]",
        "/init": b"{}",
        "/add-learner?timeout=1": b'[2, "127.0.0.1:1"]',
        "/transfer-leader": b"1",
        "/snapshot": b"",
    }
    async with new_node(tmp_path) as node:
        await node.start()
        for path, body in requests.items():
            status, _, _ = await node.request("POST", path, body)
            assert status == HTTPStatus.FORBIDDEN, path
        status, _, _ = await node.request("GET", "/list-nodes")
        assert status == HTTPStatus.OK


async def test_memstore_has_no_routes_for_administrators(tmp_path: Path) -> None:
    paths = "/leave", "/leave_joint", "/transfer_leader/1", "/campaign", "/demote/1/1", "/snapshot"
    async with MemstoreNode(tmp_path) as node:
        await node.create()
        await node.start()
        for path in paths:
            for method in ("GET", "POST"):
                status, _ = await node.call(method, path)
                assert status == HTTPStatus.NOT_FOUND, (method, path)
        await node.put("key", "value")
