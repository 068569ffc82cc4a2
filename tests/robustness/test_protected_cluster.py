"""Machines in separate network namespaces form a cluster with one more argument.

The test runs this module as a program, because the program must enter new namespaces.
"""

from __future__ import annotations

import asyncio
import subprocess
import sys
from asyncio.subprocess import PIPE, STDOUT, Process
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from tests.robustness.chaos.namespaces import NamespaceNetwork, enter
from tests.support.programs import end

pytestmark = pytest.mark.slow


ROOT = Path(__file__).resolve().parents[2]
CLI = ("-m", "raftify.cli.main")
MACHINE = "tests.support.machines:Tally"
CLIENT = """
import pathlib, sys
from raftify import blocking
secret = pathlib.Path(sys.argv[2]).read_text() if sys.argv[2:] else None
with blocking.create_client(sys.argv[1], secret=secret, timeout=3600) as client:
    print("has applied", client.propose(b"report").decode())
"""
_UNAVAILABLE = 2


@pytest.mark.real
@pytest.mark.timeout(180)
def test_only_holders_of_the_secret_can_use_the_cluster(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "tests.robustness.test_protected_cluster", str(tmp_path)]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    if result.returncode == _UNAVAILABLE:
        pytest.skip(result.stdout.strip())
    assert result.returncode == 0, result.stdout + result.stderr


async def expect(process: Process, text: str) -> None:
    """Wait for a line of the output that contains `text`."""
    assert process.stdout is not None
    async for line in process.stdout:
        sys.stdout.write(line.decode())
        if text in line.decode():
            return
    raise AssertionError(f"the process ended without {text!r}")


async def scenario(directory: Path, stack: AsyncExitStack) -> None:
    network = NamespaceNetwork()
    await network.open()
    addresses = {name: await network.attach(name) for name in ("a", "b", "c", "other", "client")}
    cluster = ",".join(addresses[name] for name in "abc")
    secret, wrong = str(directory / "secret"), str(directory / "wrong")

    async def start(machine: str, *arguments: str) -> Process:
        command = [*network.prefix(machine), sys.executable, *arguments]
        process = await asyncio.create_subprocess_exec(
            *command, stdin=PIPE, stdout=PIPE, stderr=STDOUT
        )
        stack.push_async_callback(end, process)
        return process

    async def serve(name: str, *options: str) -> Process:
        place = (f"--address={addresses[name]}", f"--data-dir={directory / name}")
        return await start(name, *CLI, "serve", MACHINE, f"--cluster={cluster}", *place, *options)

    await expect(await serve("a"), "raftify-cli secret --output")
    assert not (directory / "a").exists()
    for file in (secret, wrong):
        await expect(await start("client", *CLI, "secret", "--output", file), "wrote a new secret")
    for node in [await serve(name, "--secret-file", secret) for name in "abc"]:
        await expect(node, f"serves {MACHINE}")
    await expect(await start("client", "-c", CLIENT, cluster, secret), "has applied report:1")

    for option, files, reason in (
        (f"--secret-file={wrong}", [wrong], "has another secret"),
        ("--insecure", [], "requires a secret or a certificate"),
    ):
        await expect(await start("client", "-c", CLIENT, cluster, *files), reason)
        await expect(node := await serve("other", option), reason)
        await end(node)
    status = ("status", cluster, "--secret-file", secret, "--voters=3", "--wait=30", "--json")
    process = await start("client", *CLI, *status)
    output, _ = await process.communicate()
    assert process.returncode == 0, output
    assert addresses["other"].encode() not in output


async def main(directory: Path) -> None:
    async with AsyncExitStack() as stack, asyncio.timeout(150):
        await scenario(directory, stack)


if __name__ == "__main__":
    if reason := enter():
        sys.stdout.write(reason)
        sys.exit(_UNAVAILABLE)
    asyncio.run(main(Path(sys.argv[1])))
