"""A child begins like its parent, so both get the same settings."""

from __future__ import annotations

from pathlib import Path

import pytest

from addons.objects.tests.server.starts.gate import Gate
from raftify_objects import Client
from tests.support.ports import free_address
from tests.support.programs import program, read_until

pytestmark = [pytest.mark.real, pytest.mark.slow]

ENTRY = """
import atexit, logging, os
from addons.objects.tests.server.starts.gate import SETTINGS, Gate

SETTINGS["price"] += int(os.environ.pop("TAX", 0))
HERE = os.path.dirname(__file__)
if not os.path.samefile(".", HERE):
    SETTINGS["price"] += 3
    os.chdir(HERE)
atexit.register(logging.error, "the end")
"""
SETUP = """
import logging

def set_up():
    logging.root.addHandler(logging.FileHandler("own.log"))
"""


async def test_the_named_module_the_directory_the_variables_and_the_log(
    tmp_path: Path, pytestconfig: pytest.Config
) -> None:
    (tmp_path / "entry.py").write_text(ENTRY)
    (tmp_path / "logs.py").write_text(SETUP)
    address = free_address()
    async with program(
        "-m", "raftify.cli.main", "serve", "entry:Gate", "--setup=logs:set_up", "--log-format=json",
        f"--address={address}", f"--cluster={address}", f"--data-dir={tmp_path / 'data'}",
        PYTHONPATH=f"{pytestconfig.rootpath}:{tmp_path}", TAX="20",
    ) as server:  # fmt: skip
        await read_until(server, '"node_id"')
        async with Client(Gate, cluster=address) as client:
            await client.call(Gate.store_price)
            assert await client.read(Gate.prices) == (123, 123)
        server.terminate()
        assert await server.wait() == 0
    # The member, and the children for commands and for queries.
    assert (tmp_path / "own.log").read_text().count("the end") >= 3
