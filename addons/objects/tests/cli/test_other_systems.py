"""Nodes, locks and `serve` work without the functions that macOS or Windows lacks."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from tests.cli.test_other_systems import COMMANDS, PRETEND, START, start_and_stop_servers_on_windows
from tests.support.programs import output_of

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="simulates the other systems"),
]

BANK = """
import raftify_objects
from raftify_objects import Locks, blocking
from addons.objects.tests.support.states import Bank

import_all(raftify_objects)

def open_node():
    return blocking.Node(Bank, data_dir="bank", **OPTIONS)

def write(node):
    return node.call(Bank.deposit, "ann", 5)
"""
LOCK = """
with blocking.Node(Locks, data_dir="locks", **OPTIONS):
    with blocking.Client(Locks, cluster=ME) as client, client.lock("report") as lease:
        print(lease.lost.is_set())
"""


@pytest.mark.parametrize("system", ["win32", "darwin"])
def test_nodes_locks_and_commands(tmp_path: Path, system: str) -> None:
    results = output_of(tmp_path, PRETEND.format(system), START, BANK, COMMANDS, LOCK)
    assert results == ["5", "10", "False"]


async def test_servers_on_windows_start_and_stop(tmp_path: Path) -> None:
    await start_and_stop_servers_on_windows(tmp_path, "addons.objects.tests.support.states:Bank")
