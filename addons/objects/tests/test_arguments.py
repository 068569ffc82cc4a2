"""Invalid arguments of replicated objects raise ConfigError."""

from __future__ import annotations

import inspect
import re
from pathlib import Path

import pytest

import raftify
from addons.objects.tests.support.states import Bank
from examples.support.children import TOP
from raftify import errors
from raftify.errors import ConfigError
from tests.support.ports import free_address

CALLS = [
    "Node(bad, **place)",
    "Node(Bank, **place, config=bad)",
    "Node(Bank, **place, exit_on_failure=bad)",
    "Client(bad, cluster='a:1')",
    "Client(Bank, cluster=bad)",
    "node.with_options(timeout=bad)",
    "node.with_options(stale=bad)",
    "node.ready(timeout=bad)",
    "node.watch(bad)",
    "node.watch(after=bad)",
    "node.watch(key=bad)",
    "node.watch(timeout=bad)",
    "node.watch(lambda bank: bank.accounts, start=[bad])",
    "node.call(bad)",
    "node.read(bad)",
    "node.call(Bank.deposit, 'a', [bad])",
    "node.read(Bank.balance, [bad])",
    "node.raft.session().propose(bad)",
    "node.raft.session().propose(b'', timeout=bad)",
    "serve_http(bad, 'a:1').__aenter__()",
    "serve_http(node, bad).__aenter__()",
    "serve_http(node, 'a:1', console=bad).__aenter__()",
    "export_metrics(bad)",
    "export_metrics(node, bad).__enter__()",
    "command(bad)",
    "query(bad)",
    "command(raises=bad)(lambda self: 0)",
]


@pytest.mark.real
async def test_invalid_arguments(tmp_path: Path) -> None:
    address = free_address()
    names = {name: getattr(raftify, name) for name in raftify.__all__}
    place = {"address": address, "cluster": [address], "data_dir": tmp_path}

    async def run(call: str, bad: object) -> None:
        result = eval(call, {**names, "Bank": Bank, "place": place, "node": node, "bad": bad})
        if inspect.isawaitable(result):
            await result

    async with names["Node"](Bank, **place) as node:
        for call in CALLS:
            for bad in (object(), "text", -1, float("nan"), [None], Bank()):
                with pytest.raises(ConfigError):
                    await run(call, bad)


def test_the_package_exports_the_errors_of_the_guide() -> None:
    words = re.findall(r"`(\w+)`", (TOP / "addons/objects/docs/guides/commands.md").read_text())
    named = {w for w in words if getattr(vars(errors).get(w), "__module__", "") == errors.__name__}
    assert named <= {*raftify.__all__}
