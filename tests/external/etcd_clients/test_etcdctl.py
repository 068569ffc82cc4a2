"""The commands of `etcdctl`."""

from __future__ import annotations

import asyncio
import json
from asyncio.subprocess import Process

import pytest

from tests.external.etcd_clients.harness import FAULTS, Servers
from tests.external.programs import require, run, started, until

pytestmark = pytest.mark.real


class Etcdctl:
    """Runs commands with the given endpoints."""

    def __init__(self, *endpoints: str) -> None:
        program = require("etcdctl", "run `apt-get install etcd-client` or `brew install etcd`")
        self.command = (program, "--endpoints", ",".join(endpoints))

    async def __call__(self, line: str, stdin: str = "") -> str:
        """Return the output as one line."""
        return " ".join((await run(*self.command, *line.split(), stdin=stdin)).split())

    async def error(self, line: str, stdin: str = "") -> str:
        return await run(*self.command, *line.split(), stdin=stdin, succeeds=False)


async def read(process: Process, count: int) -> str:
    """Return the next `count` lines as one line, without the log of the client."""
    assert process.stdout is not None
    lines: list[str] = []
    while len(lines) < count:
        line = await asyncio.wait_for(process.stdout.readline(), 60)
        if not line.startswith(b'{"level"'):
            lines.append(line.decode().strip())
    return " ".join(lines)


@pytest.fixture
def ctl(servers: Servers) -> Etcdctl:
    return Etcdctl(servers.endpoints[servers.follower_index])


async def test_keys_transactions_and_compaction(ctl: Etcdctl) -> None:
    for line, expected in [
        ("put k1 a", "OK"),
        ("put k2 b", "OK"),
        ("put k3 c", "OK"),
        ("put k1 d --prev-kv --ignore-lease", "OK k1 a"),
        ("put k1 --ignore-value", "OK"),
        ("get k1 k3", "k1 d k2 b"),
        ("get k1 --rev=3", "k1 a"),
        ("get k2 --from-key --limit=1", "k2 b"),
        ("get k --prefix --keys-only --sort-by=MODIFY --order=DESCEND", "k1 k3 k2"),
        ("get k --prefix --consistency=s --print-value-only", "d b c"),
        ("del k2 --prev-kv", "1 k2 b"),
        ("del z --prefix", "0"),
        ("compaction 4 --physical", "compacted revision 4"),
    ]:
        assert await ctl(line) == expected, line
    transaction = 'value("k1") = "d"\nmod("k3") > "1"\n\nput k1 e\nget k1\n\ndel k3\n\n'
    assert await ctl("txn", transaction) == "SUCCESS OK k1 e"
    assert await ctl("txn", transaction) == "FAILURE 1"
    assert "duplicate key" in await ctl.error("txn", "\nput k1 a\nput k1 b\n\n\n")
    for line in ("get k1 --rev=3", "watch k1 --rev=3", "compaction 4"):
        assert "has been compacted" in await ctl.error(line)
    for line in ("get k1 --rev=99", "compaction 99"):
        assert "future revision" in await ctl.error(line)


async def test_leases(ctl: Etcdctl) -> None:
    lease = (await ctl("lease grant 300")).split()[1]
    await ctl(f"put key a --lease={lease}")
    assert "attached keys([key])" in await ctl(f"lease timetolive {lease} --keys")
    assert await ctl("lease list") == f"found 1 leases {lease}"
    assert "TTL(300)" in await ctl(f"lease keep-alive {lease} --once")
    assert "revoked" in await ctl(f"lease revoke {lease}")
    assert await ctl("get key") == ""
    assert "already expired" in await ctl(f"lease timetolive {lease}")
    assert "expired or revoked" in await ctl(f"lease keep-alive {lease}")
    for line in (f"lease revoke {lease}", f"put key a --lease={lease}"):
        assert "lease not found" in await ctl.error(line)


async def test_watch_with_expiry_and_progress(ctl: Etcdctl) -> None:
    lease = (await ctl("lease grant 3")).split()[1]
    await ctl(f"put key a --lease={lease}")
    async with started(*ctl.command, "watch", "-i") as watch:
        assert watch.stdin is not None
        watch.stdin.write(b"watch k --prefix --rev=2 --prev-kv\n")
        assert await read(watch, 8) == "PUT key a DELETE key a key "
        watch.stdin.write(b"progress\n")
        assert await read(watch, 1) == "progress notify: 3"


async def test_members_and_status(ctl: Etcdctl, servers: Servers) -> None:
    for endpoint in servers.endpoints:
        assert "is healthy" in await Etcdctl(endpoint)("endpoint health")
    assert (await ctl("member list")).count(" started") == 3
    leaders = [
        row["Endpoint"]
        for row in json.loads(await ctl("endpoint status --cluster -w json"))
        if row["Status"]["leader"] == row["Status"]["header"]["member_id"]
    ]
    assert leaders == [f"http://{servers.endpoints[servers.leader_index]}"]
    assert await ctl("alarm list") == ""
    assert (await ctl("defrag --cluster")).count("Finished defragmenting") == 3
    if not servers.is_etcd:
        for line in ("endpoint hashkv", "user list", "member remove 1"):
            assert "raftify" in await ctl.error(line)


@pytest.mark.parametrize("fault", FAULTS)
async def test_lock_election_and_watch_continue(ctl: Etcdctl, servers: Servers, fault: str) -> None:
    async def has_waiter() -> bool:
        return len((await ctl("get lock/ --prefix --keys-only")).split()) == 2

    async def write(numbers: range) -> None:
        for number in numbers:
            await ctl(f"put key {number}")
            assert await read(watch, 3) == f"PUT key {number}"

    command = Etcdctl(*servers.endpoints).command
    async with (
        started(*command, "watch", "key", "--rev=1") as watch,
        started(*command, "lock", "--ttl=60", "lock") as holder,
        started(*command, "elect", "election", "first") as candidate,
    ):
        key, elected = await read(holder, 1), await read(candidate, 2)
        async with started(
            *command, "lock", "--ttl=60", "lock", "--", *command, "del", key
        ) as waiter:
            await until("the waiter", has_waiter)
            await write(range(5))
            async with servers.failed_leader(fault):
                await write(range(5, 10))
            await write(range(10, 15))
            assert await has_waiter()
            holder.terminate()
            assert await read(waiter, 1) == "0", "the waiter has found the key of the holder"
        async with started(*command, "elect", "--listen", "election") as observer:
            assert await read(observer, 2) == elected


async def test_check_perf_passes_with_a_small_load(servers: Servers) -> None:
    assert (await Etcdctl(*servers.endpoints)("check perf --load=s")).endswith("PASS")
