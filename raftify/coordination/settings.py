"""SettingsService: lets an administrator change the replicated limits.

The limits are the quota for the data and the size of the history (`store/quota.py`). Only an
administrator may change them. But any client can propose a command, and the state machine does not
know its role. So the change is not an ordinary command. The leader receives it as a request, checks
its format and the caller's role, and appends an entry that no client can propose. That entry may
use the storage reserve. `KeyValueStore.set_limit` checks and stores the value.

The coordination service has no other requests. So any other request gets UnsupportedCommand, with
the hint that the caller has the address of the wrong cluster.
"""

from __future__ import annotations

from typing import Final

from raftify.coordination.store import protocol
from raftify.coordination.store.machine import CoordinationMachine
from raftify.errors import PermissionDenied, RejectEntry, UnsupportedCommand
from raftify.errors.reasons import ErrorReason
from raftify.raft.api.raft import Raft
from raftify.raft.service import Caller

_OTHER_PROGRAM: Final = "this node runs the coordination service: check the addresses"


class SettingsService:
    """Handles the requests in `protocol.SETTINGS`, as the `request` of the node's `Service`."""

    def __init__(self, raft: Raft[CoordinationMachine]) -> None:
        self._raft = raft

    async def request(self, data: bytes, caller: Caller, _deadline: float, /) -> bytes:
        """Check and replicate a change of a limit, and return the encoded result of `apply`."""
        try:
            # Check the request before it is appended. Each member stops at an entry of the leader
            # that it cannot decode.
            protocol.decode_request(data, protocol.SETTINGS)
        except RejectEntry:
            raise UnsupportedCommand(_OTHER_PROGRAM)._with_reason(
                ErrorReason.COORDINATION_SERVICE
            ) from None
        if not caller.is_administrator:
            raise PermissionDenied(
                "only an administrator can change the quota: use a certificate with "
                "`--role admin`, or the secret"
            )
        return await self._raft.extension.leadership(self._raft.metrics().term).append(
            data, use_reserve=True
        )
