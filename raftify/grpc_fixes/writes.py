"""Writes to a stream without losing its status.

If the other end ends a call during `call.write`, grpc.aio replaces its status by INTERNAL. Of 200
streams that were rejected during a write, 195 lost the reason. There is no public alternative.

Upstream: https://github.com/grpc/grpc/issues/36066
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from raftify.grpc_fixes.private_names import CORE_CALL, SEND


def direct_write_of(call: object) -> Callable[[bytes], Awaitable[None]] | None:
    """Return a function that writes an encoded request to `call`, or None if grpcio lacks it."""
    core_call = getattr(call, CORE_CALL.name, None)
    return getattr(core_call, SEND.name, None)
