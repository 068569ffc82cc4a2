"""`describe keys`, `locks` and `queues`, as a read-only client."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from raftify import Config, TlsConfig, serve
from raftify.coordination.store import state
from raftify.coordination.store.operations import Put
from raftify.raft.transport.connection.authority import Authority
from tests.support.cli_process import CliProcess
from tests.support.ports import free_address
from tests.support.quick_start import quick_start  # noqa: F401

pytestmark = pytest.mark.real


@pytest.fixture
async def cli() -> AsyncIterator[CliProcess]:
    async with CliProcess() as running:
        yield running


async def test_keys_locks_and_queues(
    tmp_path: Path, cli: CliProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(state, "_PAGE_KEYS", 2)
    authority, address = Authority.create(tmp_path / "certs"), free_address()
    tls = TlsConfig(directory=authority.issue("a", "member", hosts=["127.0.0.1"]))
    config = Config(tick_interval=0.01, tls=tls)
    where = address, "--certs", authority.issue("reader", "read-only")

    async def lines(*arguments: str) -> list[str]:
        code, out, err = await cli.run("describe", arguments[0], *where, *arguments[1:])
        assert (code, err) == (0, "")
        return out.splitlines()

    async def objects(*arguments: str) -> list[Any]:
        return [*map(json.loads, await lines(*arguments, "--json"))]

    async with serve(address=address, cluster=address, data_dir=tmp_path / "a", config=config) as c:
        assert (await lines("queues"), await objects("locks")) == (["there are no queues"], [])
        call = c._connection.caller.call
        for key, value in ((b"a", b"x" * 100), (b"a\x1b", b"\xff"), (b"ab", b"1"), (b"b", b"")):
            await call(state.Coordination.put, Put(key, value))
        assert await lines("keys") == [f"a = {'x' * 75}…", "0x611b = 0xff", "ab = 1", "b = "]
        assert await lines("keys", "--get", "a") == ["x" * 100]
        _, binary, _ = await objects("keys", "--prefix", "a", "--limit", "3")
        assert (binary["key_hex"], binary["value_hex"], binary["version"]) == ("611b", "ff", 1)
        code, out, err = await cli.run("describe", "keys", *where, "--limit", "2")
        assert (code, out.count("\n"), "more than 2 keys" in err) == (0, 2, True)
        assert "no key 'c'" in await cli.run_rejected("describe", "keys", *where, "--get", "c")

        for lock, owner in (("b", b"bob"), ("a/x", b"ann"), ("b", b"\x1b[2J"), ("b", b"eve")):
            await call(state.Coordination.request_lock, lock, 600, 1, owner)
        found = [(o["lock"], o["position"], o.get("owner")) for o in await objects("locks")]
        assert found == [("a/x", 1, "ann"), ("b", 1, "bob"), ("b", 2, None), ("b", 3, "eve")]

        queue = c.queue("a/b", int)
        await asyncio.gather(*(queue.put(n, delay=600 * (n < 3)) for n in range(9)))
        for name in "xyz":
            await c.queue(name, int).put(1)
        with pytest.raises(KeyError):
            async with queue.take(max_attempts=1):
                raise KeyError
        async with queue.take():
            first, *others = await objects("queues")
        assert first == {"queue": "a/b", "ready": 4, "delayed": 3, "taken": 1, "dead": 1}
        assert [each["queue"] for each in others] == [*"xyz"]
        (metrics,) = await objects("metrics")
        assert metrics["counts"]["coordination_queue_items/dead/a/b"] == 1
        for subject, shown in (("locks", "0x1b5b324a"), ("queues", "a/b")):
            table = await lines(subject)
            assert any(shown in line for line in table)
            assert all(len(line) <= 80 and line.isprintable() for line in table)
