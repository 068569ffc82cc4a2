"""No request for a `State` class can be mistaken for a request of another kind."""

from __future__ import annotations

from itertools import permutations

import pytest
from msgspec import DecodeError, msgpack

from raftify.callers import SESSION_PREFIX
from raftify_objects import prefixes

PREFIXES = [value for name, value in vars(prefixes).items() if name.isupper()]


def test_no_prefix_is_the_beginning_of_another_one() -> None:
    assert len(PREFIXES) >= 5
    pairs = permutations([*PREFIXES, SESSION_PREFIX], 2)
    assert [(first, second) for first, second in pairs if second.startswith(first)] == []


@pytest.mark.parametrize("prefix", PREFIXES)
def test_no_call_begins_like_a_prefix(prefix: bytes) -> None:
    """A call is a MessagePack value, and no such value has the first byte of the prefix."""
    with pytest.raises(DecodeError, match="invalid opcode"):
        msgpack.decode(prefix[:1])
