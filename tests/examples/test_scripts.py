"""The test-cluster.sh scripts of the examples succeed and delete their temporary files."""

from __future__ import annotations

import asyncio
import os
import shutil
import sys
from pathlib import Path

import pytest

from examples.support.children import TOP
from tests.support.programs import names_in

pytestmark = pytest.mark.slow


SCRIPTS = sorted((TOP / "examples").glob("*/test-cluster.sh"))


@pytest.mark.real
@pytest.mark.timeout(300)
@pytest.mark.skipif(
    shutil.which("curl") is None or shutil.which("bash") is None, reason="needs bash and curl"
)
@pytest.mark.parametrize("script", SCRIPTS, ids=lambda script: script.parent.name)
async def test_a_script_succeeds(script: Path, tmp_path: Path) -> None:
    process = await asyncio.create_subprocess_exec(
        "bash", str(script), cwd=tmp_path,
        env={**os.environ, "PYTHON": sys.executable, "TMPDIR": str(tmp_path)},
        stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT,
    )  # fmt: skip
    try:
        output, _ = await process.communicate()
    finally:
        if process.returncode is None:
            process.terminate()  # the script then kills its nodes
            await process.wait()
    assert process.returncode == 0, output.decode()
    assert b"All tests passed" in output
    assert names_in(tmp_path) == []
