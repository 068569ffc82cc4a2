"""The runbook that shrinks a database, on three processes while a client writes."""

from __future__ import annotations

import asyncio
import sqlite3
import sys
from contextlib import closing
from pathlib import Path

import pytest

from examples.support.children import TOP
from raftify import SqliteStateMachine, create_client
from tests.support.cli_process import CliProcess, Servers

pytestmark = pytest.mark.slow


PROGRAM = (TOP / "deploy/systemd/shrink.py").read_bytes()
LARGE = 2_000_000
FILL = f"""
WITH RECURSIVE n(i) AS (SELECT 1 UNION SELECT i + 1 FROM n LIMIT 900)
INSERT INTO rows SELECT zeroblob({LARGE} / 500) FROM n;
INSERT INTO words (rowid, text) VALUES (7, 'apples');
DELETE FROM rows WHERE rowid NOT IN (1, 900)
"""


class Rows(SqliteStateMachine):
    """A plain VACUUM would change the ids of `rows`."""

    schema = "CREATE TABLE rows (data); CREATE VIRTUAL TABLE words USING fts5(text)"

    def apply(self, data: bytes) -> bytes:
        self.db.executescript(data.decode())
        return b"%d" % self.db.execute("SELECT max(rowid) FROM rows").fetchone()


async def shrink(database: Path) -> tuple[int, str]:
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-", database, stdin=pipe, stdout=pipe, stderr=pipe
    )
    _, errors = await process.communicate(PROGRAM)
    return await process.wait(), errors.decode()


@pytest.mark.real
@pytest.mark.timeout(120)
async def test_the_files_shrink_and_the_members_stay_equal(tmp_path: Path) -> None:
    async with Servers(tmp_path, f"{__name__}:Rows") as servers, CliProcess() as cli:
        await servers.start()
        cluster = ",".join(servers.addresses)
        files = {address: tmp_path / address / "state.sqlite" for address in servers.addresses}
        client = await servers.enter_async_context(create_client(cluster))
        ids = [1, int(await client.propose(FILL.encode(), timeout=30))]

        async def run(*arguments: object) -> None:
            code, *output = await cli.run(*arguments)
            assert code == 0, output

        async def write() -> None:
            ids.append(int(await client.propose(b"INSERT INTO rows VALUES (1)", timeout=30)))

        await run("status", cluster, "--wait", 60, "--voters", 3)
        for address, file in files.items():
            await run("snapshot", address)
            assert file.stat().st_size > LARGE
            assert "database is locked" in (await shrink(file))[1]
        for address, file in files.items():
            await run("member", "can-stop", cluster, address)
            servers.nodes[address].terminate()
            await servers.nodes[address].wait()
            assert await shrink(file) == (0, "")
            await write()
            await servers.spawn(address)
            await run("status", cluster, "--wait", 60, "--voters", 3)
        await write()
        await run("status", cluster, "--wait", 60, "--voters", 3)
        for address in files:
            await run("snapshot", address)
            backup = await cli.run_json("backup", address, tmp_path / f"{address}.backup")
            assert backup["size_bytes"] < LARGE / 10

    assert ids == [1, *range(900, 905)]
    for file in files.values():
        assert file.stat().st_size < LARGE / 10
        with closing(sqlite3.connect(file)) as db:
            assert [rowid for (rowid,) in db.execute("SELECT rowid FROM rows")] == ids
            assert db.execute("SELECT rowid FROM words('apples')").fetchall() == [(7,)]
