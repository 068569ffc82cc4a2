"""A user's program for the test of raftify's type annotations; see test_types.py.

Each `type: ignore` marks an error that mypy must report. mypy also reports an unnecessary one.
"""

from __future__ import annotations

from typing import assert_type

from raftify import AbstractStateMachine, MemStorage, Raft, RaftServiceClient, create_client


class Counter(AbstractStateMachine):
    """The user's state machine."""

    def __init__(self) -> None:
        self.count = 0

    async def apply(self, data: bytes) -> bytes:
        self.count += int(data)
        return b"%d" % self.count

    async def snapshot(self) -> bytes:
        return b"%d" % self.count

    async def restore(self, data: bytes) -> None:
        self.count = int(data)


class Web:
    """A class of the program that uses the node."""

    def __init__(self, raft: Raft[Counter]) -> None:
        self._raft = raft

    async def get(self) -> int:
        await self._raft.read_index()
        return self._raft.state_machine().count


def status(raft: Raft) -> str:
    """Accept a node with any state machine."""
    assert_type(raft.state_machine(), AbstractStateMachine)
    # The type of `raft` does not name the state machine.
    return f"counted to {raft.state_machine().count}"  # type: ignore[attr-defined]


def start(node_id: int) -> Raft[Counter]:
    address = f"127.0.0.1:{7170 + node_id}"
    return Raft.bootstrap(node_id, address, MemStorage.create(), Counter())


async def use() -> None:
    raft = Raft.bootstrap(1, "127.0.0.1:7171", MemStorage.create(), Counter())
    assert_type(raft, Raft[Counter])
    assert_type(raft.state_machine(), Counter)
    assert_type(raft.state_machine().count, int)
    raft.state_machine().cuont += 1  # type: ignore[attr-defined]  # a misspelt name
    async with start(1) as running:
        assert_type(running, Raft[Counter])
    assert_type(await create_client("127.0.0.1:7171"), RaftServiceClient)
    Web(raft)
    status(raft)


async def misuse(any_node: Raft) -> None:
    Web(any_node)  # type: ignore[arg-type]  # it may have another state machine
    Raft.bootstrap(1, "127.0.0.1:7171", MemStorage.create(), object())  # type: ignore[type-var]
