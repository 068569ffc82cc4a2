"""The secret protects a `Node` in the same way as a `Raft`."""

from __future__ import annotations

import asyncio
import os
from functools import partial
from pathlib import Path

import pytest

from raftify.cli.main import main
from raftify_objects import Client, Node, State, command
from raftify_objects.server.node import ServedNode
from tests.config.test_secret import check_refusal_of_an_open_port, each_address
from tests.transport.connection.test_secret_cluster import (
    NEW,
    OLD,
    check_no_secret_is_stored,
    single,
)


class Child(State):
    count: int = 0

    @command
    def variables(self) -> list[str]:
        return [name for name in os.environ if name.startswith("RAFTIFY_SECRET")]


@each_address
async def test_a_node_refuses_an_open_port_before_it_creates_files(
    argument: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    await check_refusal_of_an_open_port(partial(Node, Child), argument)


@pytest.mark.real
@pytest.mark.slow
async def test_the_variable_protects_a_class_and_stays_out_of_its_child(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RAFTIFY_SECRET", OLD)
    options = single(tmp_path, name="Any Name")
    async with ServedNode(Child, **options) as node:
        await node.raft.ready()
        monkeypatch.setenv("RAFTIFY_SECRET", NEW)
        assert await asyncio.to_thread(main, ["status", options["address"], "--wait=3600"]) == 3
        async with Client(Child, cluster=options["cluster"], secret=OLD) as client:
            assert await client.call(Child.variables) == []
    check_no_secret_is_stored(tmp_path)
