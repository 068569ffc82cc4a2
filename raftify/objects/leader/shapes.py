"""Only a member with the stored shape executes commands. This module changes that shape."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from raftify.errors import RaftifyError, UnsupportedCommand
from raftify.objects.state.definition import Definition
from raftify.objects.store.records import SHAPE, Changes, Reader
from raftify.objects.store.replica import Replica
from raftify.objects.values.shape import Shape
from raftify.raft.api.raft import Raft
from raftify.raft.api.service_calls import Leadership


def shape_changes(definition: Definition, view: Reader) -> Changes | None:
    """Return the transaction that stores the shape of `definition`, or None if it is stored."""
    if view.get(SHAPE) is not None:
        return None
    fields = definition.fields.values()
    defaults = {field.prefix: field.default for field in fields if field.default is not None}
    return Changes({SHAPE: definition.shape.encode(), **defaults})


class ShapeSwitch:
    """Decides on the leader whether the cluster switches to the shape of its class."""

    def __init__(self, raft: Raft[Replica], definition: Definition) -> None:
        self._raft = raft
        self._replica = raft.state_machine()
        self._definition = definition

    def is_done(self) -> bool:
        """Return True if the stored shape is that of this member."""
        stored = self._replica.shape
        return bool(
            stored and Shape.decode(stored).fingerprint == self._definition.shape.fingerprint
        )

    async def wait_until_allowed(
        self, leadership: Leadership, refuse: Callable[[RaftifyError], None]
    ) -> None:
        """Return when the leader may store its shape. `refuse` fails the waiting requests."""
        while self._replica.shape is not None:
            refuse(UnsupportedCommand("the cluster has another shape"))
            await asyncio.sleep(0.1)
