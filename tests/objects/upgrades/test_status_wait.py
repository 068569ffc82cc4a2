"""`raftify-cli status --wait` with a prepared series of answers."""

from __future__ import annotations

import argparse
from contextlib import nullcontext
from unittest.mock import AsyncMock, Mock

import pytest

from raftify.cli.commands import status
from raftify.monitoring.cluster_status import ClusterStatus
from raftify.raft.wire.problem import Problem, ProblemKind


def with_problem(kind: ProblemKind, *, is_warning: bool) -> ClusterStatus:
    problems = [Problem(kind, "text", is_warning=is_warning)]
    return ClusterStatus(is_warning, "", True, 1, problems, [])


async def test_the_wait_continues_until_an_upgrade_has_ended(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    upgrading = with_problem(ProblemKind.UPGRADE, is_warning=True)
    other_warning = with_problem(ProblemKind.SHAPE, is_warning=True)
    poller = Mock(status=AsyncMock(side_effect=[upgrading, other_warning]))
    poller.observations.is_refused.return_value = False
    monkeypatch.setattr(status, "open_poller", lambda *_: nullcontext(poller))
    arguments = argparse.Namespace(
        wait=600, addresses=[], timeout=1, voters=None, watch=False, raw=True
    )
    assert await status._observe(arguments) is other_warning
