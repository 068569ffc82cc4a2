"""The programs in README.md work as described."""

from __future__ import annotations

import os
import re
from pathlib import Path

import pytest

from examples.support.children import TOP
from tests.docs.pages.reader import with_free_ports
from tests.support.programs import program

README = (TOP / "README.md").read_text(encoding="utf-8")
MACHINE, SEATS = re.findall(r"^```python\n(.*?)^```$", README, re.MULTILINE | re.DOTALL)


async def output_of(code: str, directory: Path) -> str:
    async with program("-c", code, cwd=directory, stderr=None, TMPDIR=str(directory)) as process:
        output, _ = await process.communicate()
    assert process.returncode == 0, output.decode()
    return output.decode().replace(os.linesep, "\n")


def test_the_state_machine_is_the_example() -> None:
    """tests/examples/test_three_nodes.py runs it."""
    assert (TOP / "examples/memstore/three_nodes.py").read_text(encoding="utf-8") == MACHINE


@pytest.mark.real
async def test_a_seat_is_booked_once(tmp_path: Path) -> None:
    (code,) = with_free_ports([SEATS])
    _chart, shown = re.findall(r"(?ms)^```text\n(.*?)^```$", README)
    assert await output_of(code, tmp_path) == shown
