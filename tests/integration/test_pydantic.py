"""FastAPI and pydantic accept raftify's dataclasses, although these report another module."""

from __future__ import annotations

import pytest
from pydantic import TypeAdapter

from raftify import ClusterJoinTicket, Membership, Metrics, TlsConfig

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("kind", [ClusterJoinTicket, Membership, Metrics, TlsConfig])
def test_pydantic_resolves_the_hints_of_a_public_dataclass(kind: type) -> None:
    assert kind.__name__ in str(TypeAdapter(kind).json_schema())
