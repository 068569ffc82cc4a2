"""`raftify-cli serve` with one node of a `State` class."""

from __future__ import annotations

import json
import subprocess
import sys
from datetime import datetime
from pathlib import Path

import pytest

from addons.objects.tests.cli.talker import Talker
from addons.objects.tests.support.states import Bank
from raftify_objects import Client
from tests.cli.test_serve import serve_beside_false_libraries
from tests.support.cli_process import CliProcess
from tests.support.ports import free_address
from tests.support.programs import program, read_until

pytestmark = pytest.mark.real
BANK = "addons.objects.tests.support.states:Bank"
TALKER = "addons.objects.tests.cli.talker:Talker"


@pytest.mark.slow
async def test_json_lines_of_the_node_and_of_its_child(tmp_path: Path) -> None:
    address = free_address()
    serve = ("serve", f"--address={address}", f"--cluster={address}", "--log-format=json")
    async with program(
        "-m", "raftify.cli.main", *serve, TALKER, f"--data-dir={tmp_path}"
    ) as server:  # fmt: skip
        output = await read_until(server, f'"address": "{address}"}}')
        async with Client(Talker, cluster=address) as client:
            await client.call(Talker.talk)
        output += await read_until(server, 'from the child"}')
    lines = [json.loads(line) for line in output.splitlines()]
    assert any("became leader" in line.get("message", "") for line in lines)
    assert datetime.fromisoformat(lines[-1].pop("time")).tzinfo is not None
    assert lines[-1] == {"level": "INFO", "logger": "talker", "message": "from the child"}


@pytest.mark.slow
def test_other_commands_do_not_import_the_programming_model() -> None:
    check = "import sys, raftify.cli.main as m; m.make_parser(); print('msgspec' in sys.modules)"
    assert subprocess.check_output([sys.executable, "-c", check]) == b"False\n"


async def test_a_class_and_a_release_that_cannot_use_its_data(
    tmp_path: Path, cli: CliProcess
) -> None:
    address = free_address()
    serve = ("serve", f"--address={address}", f"--cluster={address}", f"--data-dir={tmp_path}")
    async with program("-m", "raftify.cli.main", *serve, BANK, "--name=alpha") as server:
        await read_until(server, f"alpha (node 1) serves {BANK} at ")
        async with Client(Bank, cluster=address) as client:
            assert await client.call(Bank.deposit, "ann", 5) == 5
        assert (await cli.run_json("status", address, "--wait=30"))["has_digest"]
        for arguments, message in [
            (["pathlib:Path"], "expected a subclass of raftify_objects.State"),
            (["tests.support.machines:Tally", "--pause-jobs"], "--pause-jobs belongs to a State"),
            ([BANK], str(tmp_path)),
        ]:
            code, _, error = await cli.run(*serve, *arguments)
            assert (code, message in error) == (2, True), error
        server.terminate()
        assert await server.wait() == 0
    other_class = [TALKER, "--name=alpha"]
    async with program("-m", "raftify.cli.main", *serve, *other_class) as server:
        output = await read_until(server, f"alpha (node 1) runs at {address}, but Talker of node")
        assert "serves" not in output


@pytest.mark.slow
@pytest.mark.parametrize("state", ["raftify_objects:Locks", BANK, "own:Own"])
async def test_files_in_the_current_directory_replace_no_library(
    tmp_path: Path, state: str
) -> None:
    source = "import raftify_objects\nclass Own(raftify_objects.State): count: int = 0"
    await serve_beside_false_libraries(tmp_path, state, source, as_module=state.endswith("Locks"))
