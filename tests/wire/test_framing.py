"""Batches and snapshot chunks: all damage is detected."""

from __future__ import annotations

import zlib
from contextlib import suppress

import pytest
from google.protobuf.message import DecodeError
from hypothesis import given
from hypothesis import strategies as st

from raftify.core.types import Entry, Message, MessageType, Snapshot, SnapshotMetadata
from raftify.errors import MalformedMessage
from raftify.wire import raft_service_pb2 as pb
from raftify.wire.framing import (
    check_chunk,
    first_chunk,
    pack_batch,
    snapshot_message,
    unpack_batch,
)

BATCH = [
    Message(
        msg_type=MessageType.APPEND,
        to=2,
        from_=1,
        term=7,
        log_term=7,
        index=40,
        entries=[Entry(term=7, index=41, data=b"a write of a client")],
        commit=40,
    ),
    Message(msg_type=MessageType.HEARTBEAT, to=2, from_=1, term=7, commit=40),
]
PACKED = pack_batch(BATCH)
SNAPSHOT = Message(
    msg_type=MessageType.SNAPSHOT,
    to=2,
    from_=1,
    term=7,
    snapshot=Snapshot(b"descriptor", SnapshotMetadata(index=40, term=7)),
)


def flip(data: bytes, bit: int) -> bytes:
    flipped = bytearray(data)
    flipped[bit // 8] ^= 1 << bit % 8
    return bytes(flipped)


class TestBatches:
    @pytest.mark.parametrize("batch", [[], BATCH[:1], BATCH])
    def test_round_trip(self, batch: list[Message]) -> None:
        assert unpack_batch(pack_batch(batch)) == (batch, 0)

    def test_the_checksum_is_a_protobuf_field(self) -> None:
        """Other programs can decode a batch with the generated code, and verify its checksum."""
        batch = pb.MessageBatch.FromString(PACKED)
        assert len(batch.messages) == len(BATCH)
        assert batch.crc32 == zlib.crc32(PACKED[:-5])
        assert batch.SerializeToString() == PACKED

    def test_any_flipped_bit_is_detected(self) -> None:
        for bit in range(8 * len(PACKED)):
            with pytest.raises(MalformedMessage):
                unpack_batch(flip(PACKED, bit))

    @pytest.mark.slow
    @given(st.sets(st.integers(0, 8 * len(PACKED) - 1), min_size=1, max_size=40))
    def test_several_flipped_bits_are_detected(self, bits: set[int]) -> None:
        damaged = PACKED
        for bit in bits:
            damaged = flip(damaged, bit)
        with pytest.raises(MalformedMessage):
            unpack_batch(damaged)

    def test_a_truncated_batch_is_rejected(self) -> None:
        for length in range(len(PACKED)):
            with pytest.raises(MalformedMessage):
                unpack_batch(PACKED[:length])

    def test_a_batch_without_a_checksum_is_rejected(self) -> None:
        with pytest.raises(MalformedMessage, match="without a checksum"):
            unpack_batch(PACKED[:-5])

    def test_two_concatenated_batches_are_rejected(self) -> None:
        with pytest.raises(MalformedMessage, match="damaged"):
            unpack_batch(PACKED + PACKED)


class TestSnapshotChunks:
    def test_the_first_chunk_has_the_message(self) -> None:
        assert snapshot_message(first_chunk(SNAPSHOT)) == SNAPSHOT

    def test_any_flipped_bit_in_the_first_chunk_is_detected(self) -> None:
        """Otherwise a wrong index or membership could be accepted."""
        data = first_chunk(SNAPSHOT).SerializeToString()
        for bit in range(8 * len(data)):
            with suppress(DecodeError, MalformedMessage):
                assert snapshot_message(pb.SnapshotChunk.FromString(flip(data, bit))) == SNAPSHOT

    def test_a_first_chunk_without_a_message_is_rejected(self) -> None:
        with pytest.raises(MalformedMessage, match="without a header"):
            snapshot_message(pb.SnapshotChunk(data=b"x", crc32=zlib.crc32(b"x")))

    def test_later_chunks_have_checksums(self) -> None:
        chunk = pb.SnapshotChunk(offset=5, data=b"state", crc32=zlib.crc32(b"state"))
        check_chunk(chunk)
        chunk.data = b"stale"
        with pytest.raises(MalformedMessage, match="byte 5"):
            check_chunk(chunk)
