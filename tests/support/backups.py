"""Reads the chunks of a backup."""

from __future__ import annotations

from raftify.transport.interface import NodeApi
from raftify.wire.records import BackupChunk


async def read_all(node: NodeApi, *, timeout: float = 20, stale: bool = False) -> bytes:
    """Return a whole backup file of `node`."""
    chunks: list[BackupChunk] = []

    async def write(chunk: BackupChunk) -> None:
        chunks.append(chunk)

    await node.backup(write, timeout=timeout, stale=stale)
    data = b"".join(chunk.data for chunk in chunks)
    assert len(data) == chunks[-1].total_bytes
    return data
