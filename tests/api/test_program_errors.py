"""If a program fails while its node is running, it exits with its own error."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from tests.support.forked_python import PYTHON
from tests.support.ports import free_address

pytestmark = pytest.mark.slow


ROOT = Path(__file__).resolve().parents[2]
PROGRAM = """
import asyncio
from raftify import Config, MemStorage, Raft
from tests.support.machines import Tally

async def main():
    raft = Raft.bootstrap(1, {address!r}, MemStorage.create(), Tally(), Config(tick_interval=0.05))
    task = asyncio.create_task(raft.run())
    await raft.propose(b"a")
    raise RuntimeError("an error in the program")

asyncio.run(main())
"""


@pytest.mark.real
def test_the_error_of_the_program_is_shown() -> None:
    """After the error, `asyncio.run` cancels all tasks, including those of the grpc.aio server.

    On CPython 3.11, stopping the server then crashed the interpreter.
    """
    program = PROGRAM.format(address=free_address())
    result = subprocess.run(
        [*PYTHON, "-c", program],
        cwd=ROOT, capture_output=True, text=True, check=False, timeout=50,
    )  # fmt: skip
    assert "RuntimeError: an error in the program" in result.stderr
    assert result.returncode == 1
