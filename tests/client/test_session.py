"""The error of a session's call whose repetition fails."""

from __future__ import annotations

from unittest.mock import AsyncMock

import pytest

from raftify.client.session import Session
from raftify.errors import OutcomeUnknown, TransportError
from raftify.testing.simulation.cluster import virtual_time


@virtual_time
async def test_a_refused_repetition_leaves_the_outcome_unknown() -> None:
    """The caller must not conclude from the refusal that the first attempt had no effect."""
    session_id, refusal = (7).to_bytes(8), TransportError("refused")
    propose = AsyncMock(side_effect=[session_id, OutcomeUnknown("lost"), refusal])
    with pytest.raises(OutcomeUnknown) as caught:
        await Session(propose, timeout=10).propose(b"a")
    assert caught.value.__cause__ is refusal
