"""A bug in `apply` with three real processes, and `raftify-cli reject`."""

from __future__ import annotations

import asyncio
import os
import re
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from raftify import ApplyFailed, OutcomeUnknown, create_client
from tests.support.cli_process import CliProcess, Servers
from tests.support.machines import Tally
from tests.support.programs import end, read_until

pytestmark = [pytest.mark.real, pytest.mark.slow, pytest.mark.timeout(60)]
linux_only = pytest.mark.skipif(sys.platform != "linux", reason="only Linux has live notes")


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


def live_note_of(pid: int) -> Path:
    [note] = re.findall(r"/dev/shm/raftify-\w+", Path(f"/proc/{pid}/maps").read_text())
    return Path(note)


async def kill_during_a_bad_call(servers: Servers, cli: CliProcess, flags: Path) -> list[Path]:
    """Let the leader crash in `apply`, and kill the others. Return the live notes of all."""
    leader = servers.addresses[0]
    assert (await cli.run("transfer", leader, leader, "--timeout=30"))[0] == 0
    notes = [live_note_of(node.pid) for node in servers.nodes.values()]
    (flags / f"apply-{servers.nodes[leader].pid}").touch()
    async with create_client(leader, timeout=30) as client:
        with pytest.raises(OutcomeUnknown):
            await client.propose(b"poison")
    for node in servers.nodes.values():
        await end(node)
    return notes


async def reject_as_status_says(servers: Servers, cli: CliProcess, address: str) -> None:
    index = (await status_with(cli, address, r"raftify-cli reject ADDR (\d+)"))[1]
    for answer, code in [(b"no\n", 1), (b"yes\n", 0)]:
        command = await servers.cli("reject", address, index)
        await command.communicate(answer)
        assert command.returncode == code


async def words_at(address: str | list[str]) -> bytes:
    async with create_client(address, timeout=30) as client:
        return await client.propose(b"list")


@pytest.fixture
async def servers(tmp_path: Path) -> AsyncIterator[Servers]:
    """Three members that have the word `a`."""
    async with Servers(tmp_path, f"{__name__}:Fragile", FLAGS=str(tmp_path)) as servers:
        await servers.start()
        async with create_client(servers.addresses, timeout=30) as client:
            await client.propose(b"a")
        yield servers


async def test_a_site_survives_a_bug_in_apply(
    servers: Servers, tmp_path: Path, cli: CliProcess
) -> None:
    first, second, _ = servers.addresses
    async with create_client(servers.addresses, timeout=30) as client:
        assert (await cli.run("transfer", first, first, "--timeout=30"))[0] == 0
        with pytest.raises(ApplyFailed, match=r"ValueError at machines\.py"):
            await client.propose(b"poison")
        await status_with(cli, second, "Failed entries since the start: 1")

        # The leader crashes during its undo.
        assert (await cli.run("transfer", second, second, "--timeout=30"))[0] == 0
        (tmp_path / f"restore-{servers.nodes[second].pid}").touch()
        with pytest.raises(ApplyFailed):
            await client.propose(b"poison")
        assert await servers.nodes[second].wait() == 9

        # That member is down.
        with pytest.raises(ApplyFailed):
            await client.propose(b"poison")
        await client.propose(b"b")
        await servers.spawn(second)
        await read_until(servers.nodes[second], " serves ")
        assert (await cli.run("transfer", first, second, "--timeout=30"))[0] == 0
        assert await client.propose(b"list") == b"a b"


@linux_only
async def test_killed_members_reject_the_entry_without_an_operator(
    servers: Servers, tmp_path: Path, cli: CliProcess
) -> None:
    await kill_during_a_bad_call(servers, cli, tmp_path)
    await servers.start()
    assert await words_at(servers.addresses) == b"a"


@linux_only
async def test_a_power_failure_needs_the_operator_but_a_backup_of_the_pause_does_not(
    servers: Servers, tmp_path: Path, cli: CliProcess
) -> None:
    for note in await kill_during_a_bad_call(servers, cli, tmp_path):
        note.unlink()
    for address in servers.addresses:
        await servers.spawn(address)
    first = servers.addresses[0]
    await status_with(cli, first, "raftify-cli reject ADDR")
    assert (await cli.run("backup", "--stale", first, tmp_path / "paused"))[0] == 0
    await reject_as_status_says(servers, cli, first)
    assert await words_at(servers.addresses) == b"a"
    assert (await cli.run("backup", first, tmp_path / "rejected"))[0] == 0

    for backup in ("paused", "rejected"):
        for node in servers.nodes.values():
            await end(node)
        options = f"--address={first}", f"--data-dir={tmp_path / f'from-{backup}'}"
        assert (await cli.run("restore", tmp_path / backup, *options))[0] == 0
        await servers.spawn(first, *options)
        assert await words_at(first) == b"a"


@linux_only
async def test_the_operator_rejects_an_entry_that_a_recovery_has_kept(
    servers: Servers, tmp_path: Path, cli: CliProcess
) -> None:
    await kill_during_a_bad_call(servers, cli, tmp_path)
    survivor = servers.addresses[0]
    assert (await cli.run("recover", tmp_path / survivor, "--yes"))[0] == 0
    await servers.spawn(survivor)
    await reject_as_status_says(servers, cli, survivor)
    assert await words_at(survivor) == b"a"
