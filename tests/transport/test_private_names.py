"""The installed grpcio has the private names of the workarounds, and a node runs without them."""

from __future__ import annotations

import re
import sys
import tomllib
from pathlib import Path
from unittest.mock import Mock

import pytest

import raftify
from raftify import Config, create_client
from raftify.concurrency import forks as grpc_forks
from raftify.transport import grpc_fixes as poller
from raftify.transport import grpc_fixes as wakeups
from raftify.transport.connection.channel import Dialer, channel_options, server_options
from raftify.transport.grpc_fixes import (
    CORE_MODULE,
    FACTORIES,
    PRIVATE_NAMES,
    THREADING,
    direct_write_of,
)
from tests.support.local_cluster import LocalCluster
from tests.transport.fakes import PATIENCE, Machines


def test_grpcio_has_each_private_name() -> None:
    assert [each for each in PRIVATE_NAMES if not each.exists()] == []


def test_no_dependency_has_a_cap_that_blocks_its_security_fixes() -> None:
    project = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())["project"]
    assert [each for each in project["dependencies"] if re.search("<|==|~=", each)] == []


@pytest.mark.slow
def test_grpcio_has_each_option() -> None:
    """It silently ignores an unknown one."""
    library = Path(sys.modules[CORE_MODULE].__file__).read_bytes()
    names = [name for name, _ in (*server_options(Config()), *channel_options(Config()))]
    assert [name for name in names if name.encode() not in library] == []


@pytest.mark.slow
def test_only_the_workarounds_use_private_names() -> None:
    common_words = [THREADING, *FACTORIES.values()]
    names = [each.name for each in PRIVATE_NAMES if each not in common_words]
    pattern = re.compile(rf"cygrpc|grpc(\.aio)?\._[a-z]|[.\"(](?<!self\.)({'|'.join(names)})\b")
    texts = {path: path.read_text() for path in Path(raftify.__file__).parent.rglob("*.py")}
    users = {path.name for path, text in texts.items() if "grpc" in text and pattern.search(text)}
    assert users == {"grpc_fixes.py", "forks.py"}


@pytest.mark.real
async def test_the_workarounds_find_the_objects_of_grpcio(
    machines: Machines, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    read_all = Mock(wraps=wakeups._read_all)
    monkeypatch.setattr(wakeups, "_read_all", read_all)
    one = await machines.start(1)
    dialer = Dialer(one.address, Config())
    call = (await dialer.stub(timeout=PATIENCE)).ProposeStream()
    await call.initial_metadata()
    await dialer.close()
    assert direct_write_of(call) is not None
    assert one.transport._listeners[0]._serving
    assert grpc_forks.has_poller()
    assert read_all.called
    assert not caplog.records


@pytest.mark.slow
@pytest.mark.real
async def test_without_the_names_each_node_starts_with_one_warning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    # grpcio itself needs its names, so the workarounds look for other ones.
    for each in PRIVATE_NAMES:
        monkeypatch.setattr(each, "name", f"{each.name}_renamed")
    monkeypatch.setattr(poller, "uses_gevent", lambda: True)
    async with LocalCluster(tmp_path) as cluster:
        _, follower = await cluster.leader_and_follower()
        async with create_client(follower.address) as client:
            assert await client.propose(b"entry")
    warnings = [each for each in caplog.records if "_renamed" in each.getMessage()]
    assert [each.levelname for each in warnings] == ["WARNING"] * 3
    assert all(each.name in warnings[0].getMessage() for each in PRIVATE_NAMES)
