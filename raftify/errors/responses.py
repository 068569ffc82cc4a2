"""The error for a response that is too large."""

from __future__ import annotations

from raftify.errors import QueryFailed


def response_too_large(size: int) -> QueryFailed:
    """Return the error for a result of `size` bytes that does not fit into a message."""
    return QueryFailed(
        f"the response to the query has {size} bytes and does not fit into "
        "Config.max_message_bytes of the node or of the client"
    )
