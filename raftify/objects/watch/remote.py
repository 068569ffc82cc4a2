"""The watch of a client, which continues on another member after a failure."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from random import Random
from typing import Final

from msgspec import DecodeError, Raw, msgpack, structs

from raftify.concurrency.backoff import Backoff
from raftify.errors import (
    ChangesLost,
    DeadlineExceeded,
    MalformedMessage,
    NodeStopped,
    Overloaded,
    RaftifyError,
    is_retryable,
)
from raftify.objects.watch.history import WatchRequest, WatchUpdate
from raftify.raft.client import RaftServiceClient

#: After Overloaded, for about five seconds. A member has no room to send one large change to many
#: watches at the same time.
_FURTHER_ATTEMPTS: Final = 16


def decode_update(data: bytes) -> WatchUpdate:
    """Decode the response of a member, or raise MalformedMessage."""
    try:
        msgpack.decode(data, type=Raw)  # otherwise a false length of an array is allocated
        return msgpack.decode(data, type=WatchUpdate)
    except (DecodeError, RecursionError, UnicodeError) as error:
        raise MalformedMessage(f"cannot decode the changes of a watch: {error}") from None


async def follow_cluster(
    client: RaftServiceClient, request: WatchRequest
) -> AsyncGenerator[WatchUpdate, None]:
    """Yield the changes that `request` selects. Wait while no member can be reached."""
    # The delays need no other seed, because clients notice a failure at different times.
    random = Random(request.after)
    backoff = Backoff(random)
    #: The errors since the first refusal, without an update in between.
    errors: list[RaftifyError] = []
    while True:
        try:
            async for data in client.stream(msgpack.encode(request)):
                update = decode_update(data)
                request = structs.replace(
                    request, after=update.revision, cluster_uid=update.cluster_uid
                )
                backoff, errors = Backoff(random), []
                yield update
        except (ChangesLost, Overloaded) as error:
            errors.append(error)  # another member may have a longer history, or fewer watches
        except RaftifyError as error:
            if not (is_retryable(error) or isinstance(error, DeadlineExceeded | NodeStopped)):
                raise
            if errors:
                errors.append(error)
        is_overloaded = errors and isinstance(errors[0], Overloaded)
        if len(errors) >= len(client.addresses()) + (_FURTHER_ATTEMPTS if is_overloaded else 0):
            raise errors[0]
        await asyncio.sleep(backoff.next_delay())
