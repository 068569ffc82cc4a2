"""Property tests: our encoding of membership changes is the same as that of protobuf."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

import pytest
from google.protobuf.message import DecodeError, Message
from hypothesis import given
from hypothesis import strategies as st

from raftify.core.confchange_codec import (
    decode_conf_change,
    decode_conf_change_v2,
    encode_conf_change,
    encode_conf_change_v2,
    enter_joint,
    into_v2,
    leave_joint,
)
from raftify.core.types import (
    ConfChange,
    ConfChangeSingle,
    ConfChangeTransition,
    ConfChangeType,
    ConfChangeV2,
)
from raftify.errors import MalformedMessage
from raftify.wire import eraftpb_pb2 as epb

pytestmark = pytest.mark.slow


# Values around each length of a varint.
UINT64 = st.one_of(
    st.integers(0, (1 << 64) - 1),
    st.builds(lambda bits, below: (1 << bits) - below, st.integers(1, 64), st.integers(1, 2)),
)
TYPES = st.sampled_from(ConfChangeType)
CHANGES = st.builds(ConfChange, UINT64, TYPES, UINT64, st.binary(max_size=200))
SINGLES = st.builds(ConfChangeSingle, TYPES, UINT64)
CHANGES_V2 = st.builds(
    ConfChangeV2,
    st.sampled_from(ConfChangeTransition),
    st.lists(SINGLES, max_size=5).map(tuple),
    st.binary(max_size=200),
)


def to_wire(change: ConfChange) -> epb.ConfChange:
    return epb.ConfChange(
        id=change.id,
        change_type=epb.ConfChangeType.Name(change.change_type),
        node_id=change.node_id,
        context=change.context,
    )


def to_wire_v2(change: ConfChangeV2) -> epb.ConfChangeV2:
    return epb.ConfChangeV2(
        transition=epb.ConfChangeTransition.Name(change.transition),
        changes=[
            epb.ConfChangeSingle(
                change_type=epb.ConfChangeType.Name(single.change_type), node_id=single.node_id
            )
            for single in change.changes
        ],
        context=change.context,
    )


@given(CHANGES)
def test_conf_change_is_encoded_as_in_protobuf(change: ConfChange) -> None:
    encoded = encode_conf_change(change)
    assert encoded == to_wire(change).SerializeToString()
    assert decode_conf_change(encoded) == change


@given(CHANGES_V2)
def test_conf_change_v2_is_encoded_as_in_protobuf(change: ConfChangeV2) -> None:
    encoded = encode_conf_change_v2(change)
    assert encoded == to_wire_v2(change).SerializeToString()
    assert decode_conf_change_v2(encoded) == change


@given(CHANGES)
def test_a_converted_conf_change_is_simple(change: ConfChange) -> None:
    second = into_v2(change)
    assert enter_joint(second) is None
    assert not leave_joint(second)
    assert decode_conf_change_v2(encode_conf_change_v2(second)) == second


@st.composite
def modified_changes(draw: st.DrawFn) -> bytes:
    """Encoded changes with a few modified bytes, most of which can still be decoded."""
    data = bytearray(encode_conf_change_v2(draw(CHANGES_V2)))
    for _ in range(draw(st.integers(1, 3))):
        position = draw(st.integers(0, len(data)))
        removed = draw(st.integers(0, 2))
        data[position : position + removed] = draw(st.binary(max_size=3))
    return bytes(data)


BYTES = st.one_of(st.binary(max_size=40), modified_changes())

_Wire = TypeVar("_Wire", bound=Message)


def check_same_result(
    data: bytes,
    decode: Callable[[bytes], _Wire],
    decode_with_protobuf: Callable[[bytes], _Wire],
    has_unknown_enum: Callable[[_Wire], bool],
) -> None:
    """Check that both decoders reject `data` or return the same.

    Only ours rejects unknown enum values.
    """
    expected: _Wire | None
    try:
        expected = decode_with_protobuf(data)
    except DecodeError:
        expected = None
    try:
        actual = decode(data)
    except MalformedMessage:
        assert expected is None or has_unknown_enum(expected), (
            f"only protobuf decodes {data.hex()}: {expected}"
        )
        return
    assert expected is not None, f"only our decoder accepts {data.hex()}: {actual}"
    expected.DiscardUnknownFields()
    assert actual == expected


@given(BYTES)
def test_any_bytes_are_decoded_as_in_protobuf(data: bytes) -> None:
    check_same_result(
        data,
        lambda encoded: to_wire(decode_conf_change(encoded)),
        epb.ConfChange.FromString,
        lambda change: int(change.change_type) not in set(ConfChangeType),
    )


@given(BYTES)
def test_any_bytes_are_decoded_as_in_protobuf_v2(data: bytes) -> None:
    check_same_result(
        data,
        lambda encoded: to_wire_v2(decode_conf_change_v2(encoded)),
        epb.ConfChangeV2.FromString,
        lambda change: (
            int(change.transition) not in set(ConfChangeTransition)
            or any(int(single.change_type) not in set(ConfChangeType) for single in change.changes)
        ),
    )
