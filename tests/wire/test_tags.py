"""The tag of a proposal in a request, and in `Entry.context`."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftify.core.types import Entry
from raftify.errors import ConfigError
from raftify.wire import raft_service_pb2 as pb
from raftify.wire.records import ReserveId, encode_command
from raftify.wire.tags import ID_BYTES, UNTAGGED, read_context, tag_context, tag_of, verified_id

CALLER = b"twelve bytes"
CONTEXT = tag_context(CALLER, 258, 7)
numbers = st.integers(0, 2**64 - 1)


def test_the_stored_bytes_never_change() -> None:
    assert CONTEXT == b"\x00\x01twelve bytes\x02\x01\0\0\0\0\0\0\x07\0\0\0\0\0\0\0"
    assert UNTAGGED == b"\x00\x00"


def test_the_id_of_a_client_never_changes() -> None:
    """Otherwise the members of two releases would not find the same repetitions."""
    assert verified_id(CALLER, "ann").hex() == "0c4d184fc40f1a92900c309b"


@pytest.mark.slow
@given(st.binary(min_size=ID_BYTES, max_size=ID_BYTES), numbers, numbers)
def test_a_context_keeps_each_tag(caller: bytes, number: int, lowest_pending: int) -> None:
    entry = Entry(context=tag_context(caller, number, lowest_pending))
    assert read_context(entry) == (caller, number, lowest_pending)


def test_a_further_part_after_the_tag_is_ignored() -> None:
    context = b"\x00\x03" + CONTEXT[2:] + bytes(8)
    assert read_context(Entry(context=context)) == (CALLER, 258, 7)


@pytest.mark.parametrize(
    "context",
    [
        pytest.param(b"", id="none"),
        pytest.param(b"\x00", id="an empty proposal of 0.3"),
        pytest.param(UNTAGGED, id="no flag"),
        pytest.param(b"\x00\x02" + CONTEXT[2:], id="only another flag"),
        pytest.param(CONTEXT[:-1], id="incomplete"),
        pytest.param(encode_command(ReserveId("a" * 41)), id="an internal command"),
    ],
)
def test_a_context_without_a_tag(context: bytes) -> None:
    assert read_context(Entry(data=b"a", context=context)) is None


@pytest.mark.parametrize("kind", [pb.ProposeArgs, pb.ProposeItem])
def test_the_tag_of_a_request(kind: type[pb.ProposeArgs | pb.ProposeItem]) -> None:
    request = kind(caller=CALLER, number=5, after=4, since=90, lowest_pending=3, term=2)
    assert tag_of(request, None) == (CALLER, 5, 4, 90, 3, 2)
    assert tag_of(request, "") == (verified_id(CALLER, ""), 5, 4, 90, 3, 2)
    assert tag_of(kind(), "") is None


def test_each_name_and_each_byte_of_the_caller_change_the_id() -> None:
    callers = [CALLER, CALLER + b"\x00", bytes(64), bytes(63) + b"\x01"]
    ids = {verified_id(caller, name) for caller in callers for name in ("", "ann", "bob")}
    assert len(ids) == 12
    assert {len(each) for each in ids} == {ID_BYTES}


@pytest.mark.parametrize(
    ("caller", "number", "problem"),
    [
        (CALLER, 0, "needs a `number`"),
        (b"", 1, "but it has 0"),
        (bytes(11), 1, "but it has 11"),
        (bytes(65), 1, "but it has 65"),
    ],
)
def test_an_invalid_tag_is_refused(caller: bytes, number: int, problem: str) -> None:
    with pytest.raises(ConfigError, match=problem):
        tag_of(pb.ProposeArgs(caller=caller, number=number), "")
