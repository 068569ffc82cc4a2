"""The programs in README.md work as described."""

from __future__ import annotations

import os
import re
from pathlib import Path

import pytest

from examples.support.children import TOP
from tests.support.ports import free_address
from tests.support.programs import program

README = (TOP / "README.md").read_text(encoding="utf-8")
MACHINE, SEATS, LOCK = re.findall(r"^```python\n(.*?)^```$", README, re.MULTILINE | re.DOTALL)
ADDRESS = "127.0.0.1:7171"


async def output_of(code: str, address: str, directory: Path) -> str:
    async with program("-c", code.replace(ADDRESS, address), cwd=directory) as process:
        output, _ = await process.communicate()
    assert process.returncode == 0, output.decode()
    return output.decode().replace(os.linesep, "\n")


def test_the_state_machine_is_the_example() -> None:
    """tests/examples/test_three_nodes.py runs it."""
    assert (TOP / "examples/memstore/three_nodes.py").read_text(encoding="utf-8") == MACHINE


@pytest.mark.real
async def test_a_seat_is_booked_once(tmp_path: Path) -> None:
    assert await output_of(SEATS, free_address(), tmp_path) == "True\nFalse\n"


@pytest.mark.real
async def test_the_lock_of_the_server(tmp_path: Path) -> None:
    address = free_address()
    (command,) = re.findall(r"^    raftify-cli (serve .*)$", README, re.MULTILINE)
    async with program(
        "-m", "raftify.cli.main", *command.replace(ADDRESS, address).split(), cwd=tmp_path
    ):
        output = await output_of(LOCK, address, tmp_path)
    assert re.fullmatch(r"only one process is here; its fencing token is \d+\n", output)
