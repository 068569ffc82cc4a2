from __future__ import annotations

import asyncio
from typing import Any

import pytest

from addons.objects.tests.leader.ledger import RUNS, Gate
from raftify_objects.host.service_calls import Leadership


@pytest.fixture(autouse=True)
def _forget_runs() -> None:
    RUNS.clear()


@pytest.fixture
def gate(monkeypatch: pytest.MonkeyPatch) -> Gate:
    gate = Gate()

    def append(leadership: Leadership, data: bytes, **options: Any) -> asyncio.Future[bytes]:
        return gate.append(leadership, data, **options)

    monkeypatch.setattr(Leadership, "append", append)
    return gate
