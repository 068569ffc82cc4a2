"""The sender of a request, and the header with which a session numbers its requests.

The client, the transport and the node all need these definitions, so this module imports none of
them.
"""

from __future__ import annotations

from functools import lru_cache
from hashlib import blake2b
from struct import Struct
from typing import Final, NamedTuple

from raftify.errors import QueryFailed

#: No UTF-8 text and no MessagePack value begins with these bytes.
SESSION_PREFIX: Final = b"\xc1raftify"
#: The header of a session's request (`sessions.py`), as the caller writes it: the prefix; space for
#: the stamp and the owner; the session id; the number of the request; the lowest number whose
#: result the caller still needs.
REQUEST: Final = Struct("<8s29xQQQ")


class Caller(NamedTuple):
    """The sender of a request. A member that forwards the request does not change it.

    Attributes:
        name: the machine name in a member's certificate, or the first DNS name in a client's. It
            is empty without TLS.
        is_administrator: True for administrators and members, and for each caller without TLS.
    """

    name: str
    is_administrator: bool

    @property
    def owner(self) -> bytes:
        """8 bytes that identify this caller as the owner of a session. Without TLS: zeros."""
        return _owner_of(self)


@lru_cache(maxsize=1024)
def _owner_of(caller: Caller) -> bytes:
    """See `Caller.owner`. Each request needs the hash, so the results are cached."""
    if caller == ("", True):
        return bytes(8)
    return blake2b(f"{caller.is_administrator} {caller.name}".encode(), digest_size=8).digest()


def response_bytes(result: object, handler: str = "start_query") -> bytes:
    """Return the result of the `handler` of an `Extension` as bytes, or raise QueryFailed.

    `Extension.answer_queries` sets each result directly on the future of the read. A check at that
    place would need a callback for each query, so each reader of the future calls this function
    instead. Frequent readers call it only if the type is not `bytes`.
    """
    if isinstance(result, bytes | bytearray | memoryview):
        return bytes(result)
    raise QueryFailed(f"`{handler}` of the service returned {type(result).__name__}, not bytes")
