"""Real processes start and stop as nodes.md, deployment.md and monitoring.md describe."""

from __future__ import annotations

import asyncio
import re
import shutil
import signal
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from functools import partial
from pathlib import Path

import aiohttp
import pytest

from raftify.settings.config import Config
from raftify.transport import connect
from raftify.transport.interface import RemoteNode
from tests.docs.page_programs import save_first_snippet
from tests.docs.pages.blocks import blocks_of, section_of
from tests.docs.pages.reader import Reader, with_free_ports
from tests.support.cli_process import Servers
from tests.support.pages import DOCS
from tests.support.ports import free_address, free_ports
from tests.support.programs import program, read_until

pytestmark = [pytest.mark.slow, pytest.mark.real]

COUNTER = str(Path(__file__).with_name("counter_node.py"))
DEPLOYMENT = DOCS / "operations/deployment.md"


async def run_cli(*arguments: str) -> None:
    """Run a command of `raftify-cli`, which must succeed."""
    async with program("-m", "raftify.cli.main", *arguments) as cli:
        output, _ = await cli.communicate()
    assert cli.returncode == 0, output.decode()


async def next_count(node: asyncio.subprocess.Process) -> int:
    """Return the next number that the node prints."""
    assert node.stdout is not None
    async with asyncio.timeout(60):
        while line := await node.stdout.readline():
            if match := re.match(rb"the count is (\d+)$", line):
                return int(match[1])
    raise AssertionError("the node has exited")


class Counters:
    """Runs counter_node.py on three addresses, which can change."""

    def __init__(self, directory: Path, stack: AsyncExitStack) -> None:
        self.directory = directory
        self._stack = stack
        self.running: dict[int, asyncio.subprocess.Process] = {}
        self._ports = ["7171", "7172", "7173"]
        self.move()

    def data(self, number: int) -> Path:
        return self.directory / "data" / f"127.0.0.1:{self._ports[number]}"

    def move(self) -> None:
        """Give all nodes new addresses. They keep their data."""
        old = [self.data(number) for number in range(3)]
        self._ports = [str(port) for port in free_ports(3)]
        for number, directory in enumerate(old):
            if directory.exists():
                directory.rename(self.data(number))

    async def start(self, *numbers: int) -> None:
        cluster = [f"127.0.0.1:{port}" for port in self._ports]
        for number in numbers:
            arguments = (COUNTER, cluster[number], *cluster)
            node = await self._stack.enter_async_context(program(*arguments, cwd=self.directory))
            self.running[number] = node

    async def kill(self, *numbers: int) -> None:
        for number in numbers:
            node = self.running.pop(number)
            node.kill()
            await node.communicate()

    async def know_each_other(self, number: int) -> None:
        """Wait until the membership of this node contains the current addresses of all nodes."""
        addresses = {f"127.0.0.1:{port}" for port in self._ports}
        node = connect(f"127.0.0.1:{self._ports[number]}", Config())
        async with asyncio.timeout(30):
            while await self._addresses(node) != addresses:  # noqa: ASYNC110 - there is no event
                await asyncio.sleep(0.1)
        await node.close()

    async def _addresses(self, node: RemoteNode) -> set[str]:
        return {p.address for p in (await node.get_peers(timeout=10)).membership.peers.values()}

    async def count(self) -> int:
        """Return the highest count after each running node has printed a new one."""
        return max([await next_count(node) for node in self.running.values()])


@pytest.mark.timeout(300)
async def test_a_cluster_survives_lost_disks_and_changed_addresses(tmp_path: Path) -> None:
    async with AsyncExitStack() as stack:
        nodes = Counters(tmp_path, stack)
        await nodes.start(0, 1, 2)
        counts = [await nodes.count()]

        # A power failure of all nodes, after which one does not return.
        await nodes.kill(0, 1, 2)
        await nodes.start(1, 2)
        counts.append(await nodes.count())

        # One disk is lost.
        shutil.rmtree(nodes.data(0))
        await nodes.start(0)
        counts.append(await nodes.count())

        # All addresses change.
        await nodes.kill(0, 1, 2)
        nodes.move()
        await nodes.start(0, 1, 2)
        counts.append(await nodes.count())
        await nodes.know_each_other(0)

        # Two disks are lost. The nodes report it, and do not create a new cluster.
        await nodes.kill(0, 1, 2)
        shutil.rmtree(nodes.data(1))
        shutil.rmtree(nodes.data(2))
        await nodes.start(0, 1, 2)
        for node in nodes.running.values():
            assert node.stdout is not None
            async with asyncio.timeout(60):
                output = await node.stdout.readuntil(b"raftify-cli recover")
            assert b"a majority that is lost" in output
            assert b"the count is" not in output

        await nodes.kill(0, 1, 2)
        await run_cli("recover", str(nodes.data(0)), "--yes")
        await nodes.start(0, 1, 2)
        counts.append(await nodes.count())
    assert counts == sorted(set(counts))


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
@pytest.mark.parametrize("nodes", [1, 2], ids=["ready", "waiting"])
async def test_signals_stop_the_server(tmp_path: Path, nodes: int, number: signal.Signals) -> None:
    """With two addresses, the node waits for the other one."""
    save_first_snippet(DOCS / "guide/nodes.md", tmp_path / "server.py")
    shutil.copy(DOCS.parent / "examples/shop.py", tmp_path)
    cluster = [f"127.0.0.1:{port}" for port in free_ports(nodes)]
    arguments = "server.py", "data", cluster[0], ",".join(cluster)
    async with program(*arguments, cwd=tmp_path) as node, asyncio.timeout(60):
        assert node.stdout is not None
        await node.stdout.readuntil(b"ready\n" if nodes == 1 else b"waits for an answer")
        node.send_signal(number)
        output, _ = await node.communicate()
    assert b"Traceback" not in output
    assert node.returncode == (0 if number == signal.SIGINT else -number)


def guide_node(
    directory: Path, addresses: dict[str, str], name: str, *, listen_address: str = ""
) -> AbstractAsyncContextManager[asyncio.subprocess.Process]:
    """Run the `node.py` of deployment.md as the member `name`. `addresses` has all members."""
    folder = directory / name
    folder.mkdir(exist_ok=True)
    shutil.copy(DOCS.parent / "examples/memstore/store.py", folder)
    (block,) = blocks_of(section_of(DEPLOYMENT, "Run your own program"))
    (folder / "node.py").write_text(block.text, encoding="utf-8")
    return program(
        "node.py",
        cwd=folder,
        NAME=name,
        ADDRESS=addresses[name],
        LISTEN_ADDRESS=listen_address or addresses[name],
        CLUSTER=",".join(addresses.values()),
        INITIAL_SIZE=str(len(addresses)),
        CREATE="",
        DATA_DIR="data",
        HTTP=free_address(),
        RAFTIFY_INSECURE="1",  # allows a listen address outside of loopback
    )


async def test_the_program_of_the_guide_exits_with_1_without_its_address(tmp_path: Path) -> None:
    """An address can arrive late at boot, so systemd must restart the node."""
    missing = "192.0.2.1:7171"  # reserved for documentation (RFC 5737)
    async with guide_node(tmp_path, {"a": free_address()}, "a", listen_address=missing) as node:
        output, _ = await node.communicate()
    assert node.returncode == 1, output.decode()
    assert b"raftify.errors.TransportError" in output


@pytest.mark.timeout(150)
async def test_an_old_member_that_runs_the_program_of_the_guide_stays_stopped(
    tmp_path: Path,
) -> None:
    """Compose and Kubernetes restart it, also while the recovered node is down."""
    addresses = {"survivor": free_address(), "lost": free_address()}
    cluster = ",".join(addresses.values())
    node = partial(guide_node, tmp_path, addresses)

    async with node("survivor"), node("lost"):
        await run_cli("status", cluster, "--wait", "30", "--voters", "2")
    await run_cli("recover", str(tmp_path / "survivor/data"), "--yes")

    async with node("survivor") as survivor, asyncio.timeout(60):
        # An old member stops only if the new cluster has had a leader.
        await read_until(survivor, "became leader")
        async with node("lost") as lost:
            output, _ = await lost.communicate()
        assert lost.returncode == 1, output.decode()
        assert b"raftify.errors.PeerRejected" in output

        survivor.terminate()
        output, _ = await survivor.communicate()
        assert survivor.returncode == 0, output.decode()

    async with node("lost") as lost, asyncio.timeout(30):
        output, _ = await lost.communicate()
    assert lost.returncode == 1, output.decode()
    assert b"snapshots/REPLACED" in output

    await run_cli("set-aside", str(tmp_path / "lost/data"))
    async with node("survivor"), node("lost"):
        await run_cli("status", cluster, "--wait", "30", "--voters", "2")


async def test_a_node_restarts_only_if_the_others_are_a_majority(tmp_path: Path) -> None:
    section = section_of(DEPLOYMENT, "Runbook: Restart one node at a time")
    (commands,) = re.findall(r"(?s)```sh\n(.*?)```", section)
    async with Servers(tmp_path) as servers, Reader(tmp_path) as reader:
        for number, address in enumerate(servers.addresses, 1):
            await servers.spawn(address, f"--name=node{number}")
        await reader.run(f"export RAFTIFY_ADDRESS={','.join(servers.addresses)}")
        await reader.run('ssh() { echo "ssh $*"; }; raftify-cli status --wait 60 --voters 3')
        code, output, errors = await reader.run(commands)
        assert code == 0, errors
        assert "ssh node1 systemctl restart raftify\n" in output

        third = servers.nodes[servers.addresses[2]]
        third.terminate()
        await third.wait()
        code, output, errors = await reader.run(commands)
        assert code == 1
        assert "it is not known to be safe" in errors
        assert "ssh" not in output


async def test_the_console_of_the_guide_shows_the_node_of_the_guide(tmp_path: Path) -> None:
    page = DOCS / "operations/monitoring.md"
    text = with_free_ports(page.read_text(encoding="utf-8"))
    (url,) = re.findall(r"Open `(http://\S+)` in a browser", text)
    async with Reader(tmp_path) as reader, aiohttp.ClientSession() as http, asyncio.timeout(60):
        for block in blocks_of(text.partition(url)[0]):
            await reader.use(page, block)
        await reader.run(f"until curl --silent --fail {url}; do sleep 0.1; done")
        async with http.ws_connect(f"{url}live") as live:
            while not (status := (await live.receive_json())["status"])["healthy"]:
                pass
    assert [member["name"] for member in status["members"]] == ["alpha"]
