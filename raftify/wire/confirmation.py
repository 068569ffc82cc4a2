"""Confirmation: the followers that vouch for the leader's term, so that a read needs no heartbeats.

Suppose that a later leader has acknowledged a write before the read began. A quorum has then left
the term. That quorum includes the leader or a confirming follower. Each of them states its term
after the start of the read, so one of them refuses. No clock is involved.
"""

from __future__ import annotations

from functools import lru_cache
from typing import NamedTuple

from raftify.wire import raft_service_pb2 as pb
from raftify.wire.codec import parse


class Confirmation(NamedTuple):
    """Each of these followers has `term`, at some time after the start of a read."""

    #: A restored cluster can have the same node ids and terms.
    cluster_uid: str
    term: int
    follower_ids: tuple[int, ...]


# Optimized: a caller sends the same confirmation with each read.
@lru_cache(maxsize=64)
def encode_confirmation(confirmation: Confirmation) -> bytes:
    return pb.Confirmation(**confirmation._asdict()).SerializeToString()


@lru_cache(maxsize=64)
def decode_confirmation(data: bytes) -> Confirmation:
    """Reverse `encode_confirmation`. Raises MalformedMessage."""
    wire = parse(pb.Confirmation, data)
    return Confirmation(wire.cluster_uid, wire.term, tuple(wire.follower_ids))
