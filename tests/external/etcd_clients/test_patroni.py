"""Patroni with two PostgreSQL nodes. Its etcd3 backend uses the JSON gateway."""

from __future__ import annotations

import asyncio
import json
import os
import secrets
import signal
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from time import monotonic

import pytest

from examples.support.children import TOP
from tests.external.etcd_clients.harness import FAULTS, Report, Servers
from tests.external.programs import require, run, started, until
from tests.support.ports import free_address

pytestmark = pytest.mark.real

_PATRONI = TOP / "build" / "patroni" / "bin" / "patroni"
_INSTALL = "run `apt-get install postgresql` or `brew install postgresql`"
#: The smallest TTL that Patroni accepts. It requires loop_wait + 2 * retry_timeout <= ttl.
_TIMES = {"ttl": 20, "loop_wait": 2, "retry_timeout": 9}
_PASSWORD = secrets.token_hex()


class Database:
    """A Patroni process with its PostgreSQL server."""

    def __init__(self, directory: Path, programs: Path, gateways: list[str]) -> None:
        self.name = directory.name
        self.log = directory / "patroni.log"
        self._directory, self._programs = directory, programs
        self._config = directory / "patroni.yml"
        self._address, api = free_address(), free_address()
        self._processes = AsyncExitStack()
        config = {
            "scope": "test",
            "name": self.name,
            "log": {"dir": str(directory)},
            "restapi": {"listen": api, "connect_address": api, "authentication": _user("api")},
            "etcd3": {"hosts": gateways},
            "watchdog": {"mode": "off"},
            "bootstrap": {"dcs": _TIMES, "initdb": ["no-sync", "no-locale"]},
            "postgresql": {
                "listen": self._address,
                "connect_address": self._address,
                "data_dir": str(directory / "data"),
                "bin_dir": str(programs),
                "pgpass": str(directory / "pgpass"),
                "authentication": {"superuser": _user("postgres"), "replication": _user("replica")},
                "parameters": {"unix_socket_directories": "", "logging_collector": "on"},
                "basebackup": [{"checkpoint": "fast"}, "no-sync"],
                "pg_hba": ["host all,replication all 127.0.0.1/32 md5"],
            },
        }
        directory.mkdir()
        self._config.write_text(json.dumps(config))
        self.log.touch()

    async def start(self) -> None:
        # PostgreSQL does not start with the user ID 0.
        user = ["unshare", "--map-user=65534"] if os.geteuid() == 0 else []
        self._patroni = await self._processes.enter_async_context(
            started(*user, _PATRONI, self._config)
        )
        self._processes.callback(self._send_signals)

    def _send_signals(self) -> None:
        with suppress(ProcessLookupError):
            self._patroni.kill()
        # SIGQUIT ends all server processes without a checkpoint, and frees the shared memory.
        with suppress(FileNotFoundError, ProcessLookupError):
            pid = (self._directory / "data" / "postmaster.pid").read_text().split()[0]
            os.kill(abs(int(pid)), signal.SIGQUIT)

    async def kill(self) -> None:
        await self._processes.aclose()

    async def ctl(self, *arguments: str) -> str:
        return await run(_PATRONI.with_name("patronictl"), "-c", self._config, *arguments)

    async def sql(self, statement: str) -> str:
        """Return the result or the error message."""
        url = f"postgresql://postgres:{_PASSWORD}@{self._address}/postgres"
        return await run(self._programs / "psql", "-XAtc", statement, url, succeeds=None)

    async def insert(self) -> bool:
        return await self.sql("insert into rows values (1)") == "INSERT 0 1"

    async def wait_for(self, statement: str, result: str) -> None:
        async def matches() -> bool:
            return await self.sql(statement) == result

        await until(f"{result} from `{statement}` on {self.name}", matches)

    async def wait_for_rows_of(self, primary: Database) -> None:
        count = "select count(*) from rows"
        await self.wait_for(count, await primary.sql(count))


def _user(name: str) -> dict[str, str]:
    return {"username": name, "password": _PASSWORD}


@pytest.fixture
async def databases(servers: Servers, tmp_path: Path) -> AsyncIterator[list[Database]]:
    """A primary and its replica."""
    require(_PATRONI, "`make check-etcd` installs it")
    programs = Path(await run(require("pg_config", _INSTALL), "--bindir"))
    require(programs / "initdb", _INSTALL)
    nodes = [Database(tmp_path / name, programs, servers.gateways) for name in ("first", "second")]
    first, second = nodes

    async def is_streaming() -> bool:
        return "streaming" in await first.ctl("list")

    try:
        await first.start()
        await first.wait_for("create table rows (number int)", "CREATE TABLE")
        await second.start()
        await second.wait_for_rows_of(first)
        await until("the replica", is_streaming)
        yield nodes
    finally:
        for node in nodes:
            await node.kill()
            print(node.log.read_text())  # noqa: T201


async def test_switchover_and_kill_of_the_primary(
    databases: list[Database], report: Report
) -> None:
    first, second = databases
    start = monotonic()
    output = await first.ctl("switchover", "--candidate", second.name, "--force")
    assert "Successfully switched over" in output
    await until("the switchover", second.insert)
    report("Patroni: switchover", monotonic() - start)
    await first.wait_for_rows_of(second)
    assert not await first.insert()

    start = monotonic()
    await second.kill()
    await until("the failover", first.insert)
    report(f"Patroni: kill of the primary, TTL {_TIMES['ttl']} s", monotonic() - start)
    assert await first.sql("select count(*) from rows") == "2"


@pytest.mark.parametrize("fault", FAULTS)
async def test_primary_is_kept(databases: list[Database], servers: Servers, fault: str) -> None:
    primary, replica = databases

    async def write_during(cycles: int) -> None:
        offset = len(primary.log.read_text())

        async def write() -> bool:
            assert [*await asyncio.gather(primary.insert(), replica.insert())] == [True, False]
            return primary.log.read_text()[offset:].count("the leader with the lock") >= cycles

        await until("renewals of the leader key", write)

    await write_during(1)
    async with servers.failed_leader(fault):
        await write_during(_TIMES["ttl"] // _TIMES["loop_wait"] + 2)  # longer than the TTL
    await write_during(3)
    await replica.wait_for_rows_of(primary)
    assert "demot" not in primary.log.read_text().lower()
