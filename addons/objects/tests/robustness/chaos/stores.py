"""The key-value store of the chaos tests as a `State` class."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from raftify_objects import Node, State, Table, command
from tests.robustness.chaos.stores import (
    Counts,
    Request,
    Store,
)


class Records(State):
    """The replicated class of `ObjectsStore`."""

    values: Table[str, str]
    counts: Table[tuple[str, int], int]
    paddings: Table[str, bytes]

    @command
    def write(self, entry: str) -> bool:
        request = Request(*json.loads(entry))
        identity = (request.client, request.number)
        self.counts[identity] = self.counts.get(identity, 0) + 1
        self.paddings[request.client] = b"x" * request.padding_bytes
        if not request.succeeds(self.values.get(request.key)):
            return False
        self.values[request.key] = request.value
        return True


class ObjectsStore(Store):
    """The class `Records`, whose tables are in the file of the records."""

    def __init__(self, node: Node[Records]) -> None:
        self.raft = node.raft
        self._node = node

    async def get(self, key: str) -> str | None:
        return await self._node.read(lambda records: records.values.get(key))

    async def write(self, request: Request) -> bool:
        return await self._node.call(Records.write, json.dumps(request))

    async def dump(self) -> tuple[object, Counts]:
        def read_all(records: Records) -> tuple[object, Counts]:
            data = [*records.values.items(), *records.paddings.items()]
            return data, Counts(dict(records.counts.items()))

        return await self._node.read(read_all)


@asynccontextmanager
async def open_objects(kind: type[Records], **options: Any) -> AsyncIterator[Store]:
    async with Node(kind, **options) as node:
        yield ObjectsStore(node)
