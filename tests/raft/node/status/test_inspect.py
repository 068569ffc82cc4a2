"""Raft.inspect shows the last log entries, optionally decoded."""

from __future__ import annotations

from pathlib import Path
from typing import Self, cast

import pytest

from raftify import AbstractLogEntry, create_client
from raftify.errors import ConfigError
from raftify.raft.node.status.report import LAST_ENTRIES
from tests.support.local_cluster import LocalCluster

pytestmark = pytest.mark.real


class Number(AbstractLogEntry):
    def __init__(self, value: int) -> None:
        self.value = value

    def encode(self) -> bytes:
        return str(self.value).encode()

    @classmethod
    def decode(cls, data: bytes) -> Self:
        return cls(int(data))

    def __str__(self) -> str:
        return f"number {self.value}"


def last_entries(report: dict[str, object]) -> list[dict[str, object]]:
    return cast("list[dict[str, object]]", report["last_entries"])


async def test_the_last_entries_are_decoded(tmp_path: Path) -> None:
    async with LocalCluster(tmp_path) as cluster:
        node = await cluster.bootstrap()
        for number in range(LAST_ENTRIES):
            await node.raft.propose(Number(number).encode())
        await node.raft.propose(b"none")
        entries = last_entries(node.raft.inspect(decoder=Number))
        assert [item.get("entry") for item in entries] == [
            *(f"number {number}" for number in range(1, LAST_ENTRIES)),
            None,
        ]
        assert str(entries[-1]["decode_error"]).startswith("ValueError: ")
        with_function = node.raft.inspect(decoder=lambda data: data.decode() + "!")
        assert last_entries(with_function)[-1]["entry"] == "none!"
        plain = last_entries(node.raft.inspect())
        assert plain[-1]["data_hex"] == b"none".hex()
        assert not any({"entry", "decode_error"} & item.keys() for item in plain)
        with pytest.raises(ConfigError, match="must be a class of log entries or a function"):
            node.raft.inspect(decoder="Number")  # type: ignore[arg-type]
        async with create_client(node.address) as client:
            assert "last_entries" not in await client.inspect()
        await node.raft.quit()
        await node.task
        assert last_entries(node.raft.inspect()) == plain


async def test_a_large_entry_is_shown_without_its_data(tmp_path: Path) -> None:
    async with LocalCluster(tmp_path) as cluster:
        node = await cluster.bootstrap()
        await node.raft.propose(bytes(5000))
        entries = last_entries(node.raft.inspect(decoder=Number))
        assert entries[-1]["size"] == 5000
        assert entries[-1].keys().isdisjoint({"data_hex", "entry", "decode_error"})
