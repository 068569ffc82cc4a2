"""The leader makes the cluster use a new version of the class when all members have it."""

from __future__ import annotations

import asyncio
import logging
from typing import Any, Final

from msgspec import DecodeError, msgpack

from raftify.errors import RaftifyError, RejectEntry
from raftify.model.replica.replica import SCHEMA_QUERY, Replica
from raftify.model.schema.definition import Schema
from raftify.raft.api.raft import Raft
from raftify.raft.sessions import LEADER_HEADER

#: Seconds between two questions to the members.
_INTERVAL: Final = 0.5


async def upgrade_cluster(raft: Raft[Replica[Any]], logger: logging.Logger, term: int) -> None:
    """Return when the cluster uses the class of this node, which leads in `term`."""
    replica = raft.state_machine()
    name, own, logged = replica.definition.name, replica.definition.schema, ""
    while not replica.schema.includes(own):
        # A new cluster does not wait, so that it can start while a member is down.
        members = sorted(raft.get_peers()) if replica.schema.version else []
        answers = await asyncio.gather(*(_problem_of(raft, i, own) for i in members))
        problem = ", ".join(filter(None, answers))
        if not problem and (not members or members == sorted(raft.get_peers())):
            try:
                await raft.propose(LEADER_HEADER + replica.upgrade_entry(), term=term)
            except RejectEntry as error:
                logger.error("%s. Install a corrected or the previous program", error)  # noqa: TRY400 - `apply` logs the cause
                return
            except RaftifyError as error:
                problem = str(error)
            else:
                logger.info("the cluster now uses this node's %s, version %d", name, own.version)
                return
        if problem != logged:
            logger.warning("the cluster cannot use this node's %s yet: %s", name, problem)
            logged = problem
        await asyncio.sleep(_INTERVAL)


async def _problem_of(raft: Raft, node_id: int, own: Schema) -> str:
    try:
        schema = msgpack.decode(await raft.query_member(node_id, SCHEMA_QUERY), type=Schema)
    except (RaftifyError, DecodeError):
        return f"node {node_id} does not answer"
    return "" if schema == own else f"node {node_id} has another version"
