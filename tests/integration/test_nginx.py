"""Clients that reach a cluster only through nginx, with the configuration of the manual."""

from __future__ import annotations

import asyncio
import re
import shutil
from collections.abc import AsyncIterator
from pathlib import Path
from random import Random
from typing import Any

import pytest

from raftify import create_client
from raftify.api.client.client import InternalClient
from raftify.transport import connect
from raftify.transport.interface import RemoteNode
from tests.docs.pages.blocks import section_of
from tests.support.cli_process import CliProcess, Servers
from tests.support.pages import DOCS
from tests.support.ports import free_address

NGINX = shutil.which("nginx") or shutil.which("/usr/sbin/nginx") or ""
pytestmark = [
    pytest.mark.slow,
    pytest.mark.real,
    pytest.mark.skipif(not NGINX, reason="needs nginx"),
]


def configuration(address: str, members: list[str]) -> str:
    """Return nginx.conf, with the block of the page."""
    section = section_of(DOCS / "operations/deployment.md", "Connect through a proxy")
    (text,) = re.findall(r"(?s)```nginx\n(.*?)```", section)
    text = text.replace("listen 7171", f"listen {address}")
    for number, member in enumerate(members, 1):
        text = text.replace(f"node{number}:7171", member)
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    paths = "".join(f"{kind}_temp_path {kind};" for kind in kinds)
    return f"""
        daemon off;
        master_process off;
        pid nginx.pid;
        events {{}}
        http {{ access_log off; {paths} {text} }}
    """


@pytest.fixture
async def proxy(tmp_path: Path) -> AsyncIterator[str]:
    """The address of nginx, in front of three members. A client waits until it listens."""
    address = free_address()
    async with Servers(tmp_path) as servers:
        await servers.start()
        (tmp_path / "nginx.conf").write_text(configuration(address, servers.addresses))
        options = ("-e", "stderr", "-p", tmp_path, "-c", "nginx.conf")
        nginx = await asyncio.create_subprocess_exec(NGINX, *options)
        try:
            yield address
        finally:
            nginx.kill()
            await nginx.wait()


async def test_no_write_fails_after_a_mebibyte(proxy: str) -> None:
    closed = free_address()

    def connect_only_to_proxy(address: str, *arguments: Any, **options: Any) -> RemoteNode:
        return connect(address if address == proxy else closed, *arguments, **options)

    async with InternalClient(connect_only_to_proxy, Random(), proxy, timeout=30) as client:
        for count in range(1, 41):
            result = await client.propose(b"x" * 100_000)
            assert result.endswith(b":%d" % count)


async def test_a_backup_comes_from_one_member(proxy: str, tmp_path: Path) -> None:
    async with create_client(proxy, timeout=30) as client:
        await client.propose_many([b"x" * 100_000] * 30)
    async with CliProcess() as cli:
        for number in range(3):
            file = tmp_path / f"{number}.backup"
            code, _, error = await cli.run("backup", proxy, file)
            assert code == 0, error
            assert file.stat().st_size > 3_000_000
