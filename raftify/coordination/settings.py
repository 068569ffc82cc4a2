"""SettingsService: lets an administrator change the replicated limits."""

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
    """Has the `request` handler of the node's `Service`, for `protocol.SETTINGS`.

    Each client can propose a command, and the state machine does not know its role. So the leader
    checks the role, and appends an entry that no client can propose.
    """

    def __init__(self, raft: Raft[CoordinationMachine]) -> None:
        self._raft = raft

    async def request(self, data: bytes, caller: Caller, _deadline: float, /) -> bytes:
        try:
            protocol.decode_request(data, protocol.SETTINGS)  # another entry stops all members
        except RejectEntry:
            raise UnsupportedCommand(_OTHER_PROGRAM).with_reason(
                ErrorReason.COORDINATION_SERVICE
            ) from None
        if not caller.is_administrator:
            raise PermissionDenied("only an administrator can change the quota")
        return await self._raft.leadership(self._raft.metrics().term).append(data, use_reserve=True)
