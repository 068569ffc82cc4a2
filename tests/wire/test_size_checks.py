"""Size checks of messages before they are parsed."""

from __future__ import annotations

import time

import pytest

from raftify.core.types import Entry, Message, MessageType
from raftify.errors import MalformedMessage
from raftify.wire.framing import check_fields, pack_batch, unpack_batch
from tests.support.attacks.checksum import with_checksum
from tests.support.attacks.fuzz_data import field

EMPTY = b"\x0a\x00"


@pytest.mark.parametrize("count", [0, 1, 10])
def test_the_maximum_number_of_fields_is_accepted(count: int) -> None:
    check_fields(EMPTY * count, 10, "a test")
    check_fields(field(1, b"x" * 500) * count, 10, "a test")


def test_more_fields_are_rejected() -> None:
    with pytest.raises(MalformedMessage, match="a test with too many fields"):
        check_fields(EMPTY * 11, 10, "a test")


def test_all_wire_types_are_counted() -> None:
    mixed = b"\x08\x96\x01" + b"\x0d1234" + b"\x0912345678" + field(1, b"abc") + b"\x0b\x0c"
    check_fields(mixed, 6, "a test")
    with pytest.raises(MalformedMessage):
        check_fields(mixed, 5, "a test")


def test_many_empty_messages_are_rejected() -> None:
    """Without the check, 1 MB took 9 seconds, and 16 MB took a gigabyte of memory."""
    with pytest.raises(MalformedMessage, match="too many fields"):
        unpack_batch(with_checksum(EMPTY * 500_000))


def test_many_empty_entries_are_rejected() -> None:
    with pytest.raises(MalformedMessage, match="500000 entries"):
        unpack_batch(with_checksum(field(1, b"\x3a\x00" * 500_000)))


def test_the_number_of_entries_is_limited() -> None:
    entries = [Entry(term=1, index=i + 1) for i in range(11)]
    packed = pack_batch([Message(MessageType.APPEND, to=1, from_=2, term=1, entries=entries)])
    assert len(unpack_batch(packed, max_entries=11)[0][0].entries) == 11
    with pytest.raises(MalformedMessage, match="limits are 10 entries"):
        unpack_batch(packed, max_entries=10)


def test_many_small_entries_are_accepted() -> None:
    entries = [Entry(term=1, index=1)] * 5_000
    packed = pack_batch([Message(MessageType.APPEND, to=1, from_=2, term=1, entries=entries)])
    assert len(unpack_batch(packed)[0][0].entries) == 5_000


@pytest.mark.release
def test_a_large_invalid_batch_is_rejected_quickly() -> None:
    """Counting all fields blocked the event loop for 0.7 s in each of many threads."""
    batches = {
        "empty entries": field(1, b"\x3a\x00" * (2 << 20)),
        "nothing at all": field(1, bytes(4 << 20)),
        "unknown fields": field(1, b"\x78\x01" * (2 << 20)),
    }
    for name, data in batches.items():
        began = time.thread_time()
        with pytest.raises(MalformedMessage):
            unpack_batch(with_checksum(data))
        assert time.thread_time() - began < 0.1, name


def test_a_large_batch_of_small_entries_is_accepted_up_to_the_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(f"{unpack_batch.__module__}._PRECHECK_BYTES", 20_000)
    entries = [Entry(term=1, index=1)] * 4000
    packed = pack_batch([Message(MessageType.APPEND, to=1, from_=2, term=1, entries=entries)])
    assert len(packed) > 20_000
    assert len(unpack_batch(packed, max_entries=4000)[0][0].entries) == 4000
    with pytest.raises(MalformedMessage, match="too many fields"):
        unpack_batch(packed, max_entries=3999)
