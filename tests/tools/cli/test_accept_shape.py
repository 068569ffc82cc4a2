"""`raftify-cli accept-shape` with a real node."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from raftify import Config, Node, State, command
from raftify.cli.main import EXIT_FAILED, EXIT_OK
from raftify.errors import UnsupportedCommand
from tests.support.cli_process import CliProcess
from tests.support.ports import free_address

pytestmark = pytest.mark.real


class Old(State):
    count: int = 0

    @command
    def add(self) -> int:
        self.count += 1
        return self.count


class New(Old):
    note: str = ""


async def test_an_operator_accepts_the_loss_of_a_field(tmp_path: Path, cli: CliProcess) -> None:
    address, config = free_address(), Config(tick_interval=0.01)
    async with Node(New, address=address, cluster=address, data_dir=tmp_path, config=config) as new:
        await new.call(New.add)
    async with Node(Old, address=address, cluster=address, data_dir=tmp_path, config=config) as old:
        with pytest.raises(UnsupportedCommand) as refusal:
            await old.call(Old.add)
        (name,) = re.findall(r"accept-shape ADDR (\w+)", str(refusal.value))
        code, _, err = await cli.run("accept-shape", address, "0123", "--yes")
        assert code == EXIT_FAILED
        assert f"the leader has the shape {name}" in err
        code, out, _ = await cli.run("accept-shape", address, name)
        assert code == EXIT_OK
        assert out == "the data of `note` would be lost; nothing has changed: add --yes to accept\n"
        with pytest.raises(UnsupportedCommand):
            await old.call(Old.add)
        assert (await cli.run_json("accept-shape", address, name, "--yes"))["accepted"]
        assert await old.call(Old.add) == 2
