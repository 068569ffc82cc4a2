"""Invalid arguments of replicated objects raise ConfigError, or the framework's TypeError."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest

import raftify
import raftify_objects
from addons.objects.tests.support.states import Bank
from examples.support.children import TOP
from tests.api.test_bad_calls import check_expressions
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
    "serve_http(node, bad).__aenter__()",
    "serve_http(node, 'a:1', console=bad).__aenter__()",
    "export_metrics(node, bad).__enter__()",
    "command(bad)",
    "query(bad)",
    "command(raises=bad)(lambda self: 0)",
]


@pytest.mark.real
async def test_invalid_arguments(tmp_path: Path) -> None:
    address = free_address()
    place: dict[str, Any] = {"address": address, "cluster": [address], "data_dir": tmp_path}

    names = {name: getattr(raftify_objects, name) for name in raftify_objects.__all__}
    async with raftify_objects.Node(Bank, **place) as node:
        await check_expressions(
            CALLS,
            Bank(),
            lambda *_: (raftify.ConfigError, TypeError),
            Bank=Bank,
            place=place,
            node=node,
            **names,
        )


def test_the_package_exports_the_errors_of_the_guide() -> None:
    words = re.findall(r"`(\w+)`", (TOP / "addons/objects/docs/guides/commands.md").read_text())
    for package, module in ((raftify, raftify.errors), (raftify_objects, raftify_objects.errors)):
        own = {
            w for w in words if getattr(vars(module).get(w), "__module__", "") == module.__name__
        }
        assert own <= {*package.__all__}
