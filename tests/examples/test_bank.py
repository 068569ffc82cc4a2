"""A rolling upgrade of examples/bank in three `raftify-cli serve` processes, with TLS."""

from __future__ import annotations

import asyncio
import json
import signal
from asyncio.subprocess import Process
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import Any

import pytest

from examples.bank import v1, v2
from raftify import Client, Config, State, TlsConfig, create_client
from raftify.errors import PermissionDenied, UnsupportedCommand
from raftify.raft.transport.connection.authority import Authority
from tests.support.cli_process import CliProcess
from tests.support.ports import free_address
from tests.support.programs import program, read_until

V1, V2 = "examples.bank.v1:Bank", "examples.bank.v2:Bank"


@pytest.mark.long
@pytest.mark.real
@pytest.mark.timeout(180)
async def test_a_rolling_upgrade_under_load_and_its_replay(tmp_path: Path) -> None:
    cluster, certs = [free_address() for _ in range(3)], tmp_path / "certs"
    Authority.create(certs)
    balances, progress, done = list[int](), asyncio.Event(), asyncio.Event()

    def issue(name: str, role: str) -> Path:
        return Authority(certs).issue(name, role, days=365, hosts=[])

    async def serve(i: int, state: str) -> Process:
        server = program(
            "-m", "raftify.cli.main", "serve", state, f"--address={cluster[i]}",
            f"--cluster={','.join(cluster)}", f"--data-dir={tmp_path / str(i)}",
            f"--certs={members[i]}",
        )  # fmt: skip
        return await stack.enter_async_context(server)

    async def connect(state: type[State], role: str) -> Client[Any]:
        return await stack.enter_async_context(Client(state, cluster=cluster, config=configs[role]))

    async def deposit() -> None:
        while not done.is_set():
            balances.append(await old.call(v1.Bank.deposit, "ann", 1))
            if len(balances) % 50 == 0:
                progress.set()

    async def wait_for_deposits() -> None:
        progress.clear()
        await progress.wait()

    members = [issue(f"node{i}", "member") for i in range(3)]
    configs = {
        role: Config(tls=TlsConfig(directory=issue(role, role)), proposal_timeout=60)
        for role in ("client", "read-only")
    }
    async with AsyncExitStack() as stack, CliProcess() as cli:
        servers = [await serve(i, V1) for i in range(3)]
        for server in servers:
            await read_until(server, f"serves {V1}")
        old, new = await connect(v1.Bank, "client"), await connect(v2.Bank, "client")
        reader = await connect(v1.Bank, "read-only")
        with pytest.raises(PermissionDenied):
            await reader.call(v1.Bank.deposit, "eve", 1)
        await old.call(v1.Bank.deposit, "bob", 100)
        assert await old.call(v1.Bank.transfer, "bob", "cy", 30) == 70
        with pytest.raises(v1.NotEnoughMoney):
            await old.call(v1.Bank.transfer, "bob", "cy", 71)

        async with asyncio.TaskGroup() as load:
            for _ in range(8):
                load.create_task(deposit())
            await wait_for_deposits()
            code, out, err = await cli.run("replay", tmp_path / "0", V1, "--compare", V2, "--json")
            assert code == 0, out + err
            before_upgrade = json.loads(out)["index"]
            async with create_client(cluster, config=configs["client"]) as client:
                view = await client.get_cluster_view()
            leader = cluster.index(view.leader_address)
            # The kill of the leader makes the client repeat its pending calls.
            for offset, number in enumerate((signal.SIGKILL, signal.SIGTERM, signal.SIGINT)):
                i = (leader + offset) % 3
                if offset:
                    with pytest.raises(UnsupportedCommand, match="All members must run"):
                        await new.call(v2.Bank.claim_bonus, "bob")
                servers[i].send_signal(number)
                assert await servers[i].wait() == (0 if offset else -signal.SIGKILL)
                servers[i] = await serve(i, V2)
                await read_until(servers[i], f"serves {V2}")
                await wait_for_deposits()
            while not done.is_set():
                with suppress(UnsupportedCommand):
                    assert await new.call(v2.Bank.claim_bonus, "bob") == 80
                    await wait_for_deposits()
                    done.set()

        assert sorted(balances) == [*range(1, len(balances) + 1)]
        assert await reader.read(v1.Bank.balance, "ann") == len(balances)
        for server in servers:
            server.terminate()
            assert await server.wait() == 0

        data = tmp_path / "1"
        _, out, _ = await cli.run("replay", data, V2, "--json")
        assert json.loads(out)["state"] == {
            "accounts": {"ann": len(balances), "bob": 80, "cy": 30},
            "bonuses": {"ann": 10, "cy": 10},
        }
        earlier = await cli.run_json("replay", data, V1, "--until", before_upgrade)
        assert (earlier["version"], earlier["state"]["accounts"]["bob"]) == (1, 70)
        code, out, _ = await cli.run("replay", data, V2, "--compare", V1)
        assert code == 1
        assert "install the newer program" in out
