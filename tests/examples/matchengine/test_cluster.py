"""The matching engine with real processes: the client, snapshots and errors at the start."""

from __future__ import annotations

import asyncio
import itertools
import socket
import zlib
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest

from examples.matchengine.client import MatchClient
from examples.matchengine.engine.amounts import SCALE
from examples.matchengine.engine.orders import CancelOrder, Command
from examples.matchengine.engine.results import Cancelled, Placed, Rejected, Result
from examples.matchengine.machine import MatchMachine
from examples.support.children import Children
from examples.support.process_cluster import ProcessCluster, leader_of
from raftify.errors import NoLeader, OutcomeUnknown, RaftifyError
from tests.examples.matchengine.flow import order_flow
from tests.examples.matchengine.orders import buy, sell
from tests.support.ports import free_ports
from tests.support.programs import program

pytestmark = [pytest.mark.slow, pytest.mark.real, pytest.mark.timeout(180)]


@asynccontextmanager
async def cluster_of_three(directory: Path) -> AsyncIterator[ProcessCluster]:
    async with Children() as children:
        cluster = ProcessCluster(children, directory, "tests.examples.matchengine.node")
        await cluster.form()
        yield cluster


async def place_reliably(client: MatchClient, order: Command) -> Result:
    """Repeat `order` until its result is known.

    The election timeout is 5 to 10 s, and each call waits up to 10 s for a leader.
    """
    async with asyncio.timeout(60):
        while True:
            with suppress(OutcomeUnknown, NoLeader):
                return await client.place(order)


async def test_the_client_finds_a_new_leader(tmp_path: Path) -> None:
    """An order that is repeated after the failure of the leader is accepted only once."""
    async with cluster_of_three(tmp_path) as cluster:
        leader = leader_of(await cluster.states())
        async with MatchClient(*cluster.addresses.values()) as client:
            assert isinstance(await client.place(sell("s1", "10", "2")), Placed)
            many = await client.place_many(
                [
                    buy("b1", "10", "0.5"),
                    buy("b1", "9", "1"),
                    buy("b2", "9", "1"),
                    CancelOrder("b2"),
                ]
            )
            kinds = [type(result) for result in many]
            assert kinds == [Placed, Rejected, Placed, Cancelled]
            await cluster.kill(leader)
            repeated = await place_reliably(client, buy("b1", "10", "0.5"))
            assert repeated == many[0]
            assert await client.cancel("s1") == Cancelled("s1", SCALE * 3 // 2)
            order = await client.order("s1")
            assert order is not None
            assert (order["status"], order["remaining"]) == ("cancelled", "1.5")
            assert await client.order("none") is None
            assert await client.book("CD") is None
            assert await client.book("AB", depth=1) == {
                "symbol": "AB", "sequence": 3, "bids": [], "asks": [],
            }  # fmt: skip
            page = await client.trades(symbol="AB")
            assert [(t["maker"], t["taker"], t["price"]) for t in page["trades"]] == [
                ("s1", "b1", "10")
            ]
            assert (await client.trades(symbol="CD"))["trades"] == []
            with pytest.raises(RaftifyError, match="depth must be an integer from 1"):
                await client.book("AB", depth=0)
        assert set((await cluster.quit()).values()) == {0}


async def test_a_restarted_node_receives_a_snapshot_with_the_same_state(tmp_path: Path) -> None:
    async with cluster_of_three(tmp_path) as cluster:
        leader_id = leader_of(await cluster.states())
        stopped = next(i for i in cluster.running if i != leader_id)
        await cluster.kill(stopped)
        # The leader still queues one message for the killed node, but not all entries.
        await cluster.until(
            "the leader noticing the loss of the node",
            lambda states: states[leader_id]["peers"][str(stopped)]["state"] == "probe",
        )
        addresses = [cluster.addresses[i] for i in cluster.running]
        flow = list(itertools.islice(order_flow(5), 300))
        async with MatchClient(*addresses) as client:
            await client.place_many(flow[:50])
            await client.place_many(flow[50:200])
            leader = cluster.running[leader_of(await cluster.states())]
            snapshot = await leader.call("snapshot")
            await cluster.start(stopped)
            await client.place_many(flow[200:])
        machine = MatchMachine()
        for command in flow:
            machine.engine.execute(command)
        await cluster.until(
            "all nodes having applied all entries",
            lambda states: {s["orders"] for s in states.values()} == {machine.engine.sequence},
        )
        states = await cluster.states()
        restarted = states[stopped]
        assert restarted is not None
        assert restarted["compacted_index"] >= snapshot, (
            "the node received log entries instead of the snapshot"
        )
        checksums = {await child.call("checksum") for child in cluster.running.values()}
        assert checksums == {zlib.crc32(machine.snapshot())}
        await cluster.quit()


async def test_startup_errors_are_reported_in_one_line(tmp_path: Path) -> None:
    raft, http = (f"127.0.0.1:{port}" for port in free_ports(2))
    with socket.create_server(("127.0.0.1", 0)) as server:
        taken = f"127.0.0.1:{server.getsockname()[1]}"
        for raft_addr, http_addr, message in (
            ("nowhere", http, b"nowhere"),
            (raft, "nowhere", b"--http-addr"),
            (raft, taken, b"in use"),
            (taken, http, b"cannot listen"),
        ):
            async with program(
                "-m", "examples.matchengine", "--raft-addr", raft_addr, "--http-addr", http_addr,
                "--cluster", raft_addr, "--log-dir", str(tmp_path / "log"),
            ) as node:  # fmt: skip
                output, _ = await node.communicate()
            last = output.splitlines()[-1]
            assert node.returncode == 2, output.decode()
            assert last.startswith(b"matchengine: ")
            assert message in last
