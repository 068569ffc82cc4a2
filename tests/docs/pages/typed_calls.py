"""Calls whose types test_types.py checks with mypy. No test runs them.

Each `type: ignore` marks an error that mypy must report. mypy also reports an unnecessary one.
"""

from __future__ import annotations

from typing import assert_type

from raftify import AbstractLogEntry, Raft, RaftServiceClient, blocking
from raftify.node.shared.context import NodeContext


class Get(AbstractLogEntry[str | None]): ...


class Undeclared(AbstractLogEntry): ...


async def an_entry_selects_the_type_of_its_result(raft: Raft, client: RaftServiceClient) -> None:
    assert_type(await raft.propose(Get()), str | None)
    assert_type(await raft.propose(Undeclared()), bytes)
    assert_type(await raft.propose(b""), bytes)
    assert_type(await raft.propose_many([Get()]), list[str | None])
    assert_type(await raft.query(Get()), str | None)
    assert_type(await client.propose(Get()), str | None)
    assert_type(await client.propose_many([Get()]), list[str | None])
    assert_type(await client.query(Get(), stale=True), str | None)


def the_blocking_api_has_the_same_types(
    raft: blocking.Raft, client: blocking.RaftServiceClient
) -> None:
    assert_type(raft.propose(Get()), str | None)
    assert_type(client.propose(Get()), str | None)
    assert_type(client.query(Get()), str | None)


def a_part_of_a_node_cannot_change_the_core(context: NodeContext) -> None:
    context.raw.campaign()  # type: ignore[attr-defined]
