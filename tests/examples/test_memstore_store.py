"""memstore without a cluster: the state machine."""

from __future__ import annotations

import pytest

from examples.memstore.store import HashStore, SetCommand
from raftify import RejectEntry


@pytest.mark.parametrize(
    "command",
    [SetCommand("", b""), SetCommand("k", b"v"), SetCommand("ключ/\0", bytes(range(256)))],
    ids=["empty", "plain", "odd"],
)
def test_a_command_can_be_decoded(command: SetCommand) -> None:
    assert SetCommand.decode(command.encode()) == command


async def test_apply_stores_and_returns_the_value() -> None:
    store = HashStore()
    assert await store.apply(SetCommand("k", b"old").encode()) == b"old"
    assert await store.apply(SetCommand("k", b"new").encode()) == b"new"
    assert store.get("k") == b"new"


@pytest.mark.parametrize("data", [b"", b"abc", b"\0\0\0\x09k", b"\0\0\0\x01\xff"])
async def test_an_invalid_command_changes_nothing(data: bytes) -> None:
    store = HashStore({"k": b"v"})
    with pytest.raises(RejectEntry, match="invalid command"):
        await store.apply(data)
    assert store.encode() == HashStore({"k": b"v"}).encode()


def test_a_snapshot_replaces_the_whole_store() -> None:
    store = HashStore({"stale": b"1"})
    store.restore(HashStore({"a": b"", "b": b"\0\xff"}).snapshot())
    assert store.get("stale") is None
    assert (store.get("a"), store.get("b")) == (b"", b"\0\xff")
    assert HashStore.decode(store.encode()).get("b") == b"\0\xff"
