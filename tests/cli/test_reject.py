"""A bug in `apply` with three real processes, and `raftify-cli reject`."""

from __future__ import annotations

import asyncio
import os
import re
from pathlib import Path

import pytest

from raftify import ApplyFailed, OutcomeUnknown, create_client
from tests.support.cli_process import CliProcess, Servers
from tests.support.machines import Tally
from tests.support.programs import end

pytestmark = [pytest.mark.real, pytest.mark.slow, pytest.mark.timeout(60)]


class Fragile(Tally):
    """Changes its state before it raises. A file with the name of a method ends the process."""

    async def apply(self, data: bytes) -> bytes:
        if data == b"poison":
            self.order.append("half")
            self._crash_if_asked("apply")
        return await super().apply(data) if data != b"list" else " ".join(self.order).encode()

    async def restore(self, data: bytes) -> None:
        self._crash_if_asked("restore")
        await super().restore(data)

    def _crash_if_asked(self, method: str) -> None:
        if Path(os.environ["FLAGS"], f"{method}-{os.getpid()}").exists():
            os._exit(9)


async def status_with(cli: CliProcess, address: str, pattern: str) -> re.Match[str]:
    """Repeat `status` until its output has `pattern`."""
    while True:
        _, output, error = await cli.run("status", address, "--timeout=2")
        if found := re.search(pattern, " ".join(f"{output} {error}".split())):
            return found
        await asyncio.sleep(0.1)


async def test_a_site_survives_a_bug_in_apply(tmp_path: Path, cli: CliProcess) -> None:
    servers = Servers(tmp_path, f"{__name__}:Fragile", FLAGS=str(tmp_path))
    async with servers, create_client(servers.addresses, timeout=30) as client:
        await servers.start()
        session = client.session()
        await session.propose(b"a")
        leader = servers.addresses[0]
        assert (await cli.run("transfer", leader, leader, "--timeout=30"))[0] == 0
        follower = next(address for address in servers.addresses if address != leader)

        # One member crashes during its undo.
        (tmp_path / f"restore-{servers.nodes[follower].pid}").touch()
        with pytest.raises(ApplyFailed, match=r"ValueError at machines\.py"):
            await session.propose(b"poison")
        assert await servers.nodes[follower].wait() == 9
        await status_with(cli, leader, "Failed entries since the start: 1")

        # That member is down.
        with pytest.raises(ApplyFailed):
            await session.propose(b"poison")
        await session.propose(b"b")
        await servers.spawn(follower)
        assert (await cli.run("transfer", leader, follower, "--timeout=30"))[0] == 0
        assert await session.propose(b"list") == b"a b"

        # All members crash before they have decided.
        (tmp_path / f"apply-{servers.nodes[follower].pid}").touch()
        with pytest.raises(OutcomeUnknown):
            await client.propose(b"poison")
        for address, node in servers.nodes.items():
            await end(node)
            await servers.spawn(address)
        index = (await status_with(cli, leader, r"raftify-cli reject ADDR (\d+)"))[1]
        assert (await cli.run("backup", "--stale", leader, tmp_path / "stale"))[0] == 0
        for answer, code in [(b"no\n", 1), (b"yes\n", 0)]:
            command = await servers.cli("reject", leader, index)
            await command.communicate(answer)
            assert command.returncode == code
        assert await session.propose(b"list") == b"a b"

        assert (await cli.run("backup", leader, tmp_path / "backup"))[0] == 0
        for node in servers.nodes.values():
            await end(node)
        data = tmp_path / "restored"
        options = f"--address={leader}", f"--data-dir={data}"
        assert (await cli.run("restore", tmp_path / "backup", *options))[0] == 0
        await servers.spawn(leader, *options)
        async with create_client(leader, timeout=30) as restored:
            assert await restored.propose(b"list") == b"a b"
