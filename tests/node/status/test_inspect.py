"""raft.admin.inspect shows the last log entries, optionally decoded."""

from __future__ import annotations

from typing import Self

import pytest

from raftify import AbstractLogEntry, create_client
from raftify.node.status.report import LAST_ENTRIES
from tests.support.local_cluster import LocalNode

pytestmark = [pytest.mark.slow, pytest.mark.real]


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


async def test_the_last_entries_are_decoded(node: LocalNode) -> None:
    for number in range(LAST_ENTRIES):
        await node.raft.propose(Number(number).encode())
    await node.raft.propose(b"none")
    entries = node.raft.admin.inspect(decoder=Number).last_entries
    assert [item.text for item in entries] == [
        *(f"number {number}" for number in range(1, LAST_ENTRIES)),
        "",
    ]
    assert entries[-1].decode_error.startswith("ValueError: ")
    with_function = node.raft.admin.inspect(decoder=lambda data: data.decode() + "!")
    assert with_function.last_entries[-1].text == "none!"
    plain = node.raft.admin.inspect().last_entries
    assert plain[-1].data_hex == b"none".hex()
    assert not any(item.text or item.decode_error for item in plain)
    with pytest.raises(TypeError, match="decoder"):
        node.raft.admin.inspect(decoder="Number")  # type: ignore[arg-type]
    async with create_client(node.address) as client:
        assert not (await client.admin.inspect()).last_entries
    await node.raft.quit()
    await node.task
    assert node.raft.admin.inspect().last_entries == plain


async def test_a_large_entry_is_shown_without_its_data(node: LocalNode) -> None:
    await node.raft.propose(bytes(5000))
    entries = node.raft.admin.inspect(decoder=Number).last_entries
    assert entries[-1].size == 5000
    assert not any(item.data_hex or item.text or item.decode_error for item in entries)


async def test_the_report_has_the_term_of_the_last_entry(node: LocalNode) -> None:
    await node.raft.propose(b"a")
    report = node.raft.admin.inspect()
    assert report.last_term == report.last_entries[-1].term > 0
