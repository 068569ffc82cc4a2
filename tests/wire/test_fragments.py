"""Fragments of large batches."""

from __future__ import annotations

import pytest

from raftify.errors import MalformedMessage
from raftify.wire import raft_service_pb2 as pb
from raftify.wire.framing import Reassembler, split

MIB = 1 << 20
#: Starts like a batch, and not like a fragment.
BATCH = b"\x0a" + bytes(range(256)) * (5 * MIB // 512)


def fragment(data: bytes, *, is_last: bool = False) -> bytes:
    return pb.MessageBatch(piece=data, is_last_piece=is_last).SerializeToString()


@pytest.mark.parametrize("max_bytes", [1, 5000, MIB - 1, len(BATCH) - 1, len(BATCH), 8 * MIB])
def test_fragments_are_reassembled(max_bytes: int) -> None:
    reassembler = Reassembler(len(BATCH))
    fragments = list(split(BATCH, max_bytes))
    assert (len(fragments) == 1) == (max_bytes >= len(BATCH))
    assert max(map(len, fragments)) <= max(max_bytes, 4096) + 16
    for _ in range(2):
        results = [reassembler.add(item, allowed=True) for item in fragments]
        assert results[:-1] == [None] * (len(fragments) - 1)
        assert results[-1] == BATCH


def test_a_complete_batch_is_always_allowed() -> None:
    assert Reassembler(1).add(BATCH, allowed=False) is BATCH


@pytest.mark.parametrize(
    ("fragments", "message"),
    [
        ([fragment(b"a"), BATCH], "before the last fragment of another"),
        ([fragment(bytes(600)), fragment(bytes(600), is_last=True)], "more than 1000 bytes"),
        ([fragment(b"a"), b"\x1a\x00"], "empty fragment"),
        ([b"\x1a\x05ab"], "cannot decode"),
        ([fragment(b"a") + fragment(b"b") + fragment(b"c")], "too many fields"),
    ],
)
def test_invalid_fragments_are_rejected(fragments: list[bytes], message: str) -> None:
    reassembler = Reassembler(1000)
    for item in fragments[:-1]:
        assert reassembler.add(item, allowed=True) is None
    with pytest.raises(MalformedMessage, match=message):
        reassembler.add(fragments[-1], allowed=True)


def test_fragments_of_non_members_are_rejected() -> None:
    with pytest.raises(MalformedMessage, match="not a member"):
        Reassembler(1000).add(fragment(b"a"), allowed=False)
