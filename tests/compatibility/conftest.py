from __future__ import annotations

from collections.abc import Iterator
from datetime import timedelta

import pytest
import time_machine

from tests.compatibility.archives import WRITTEN


@pytest.fixture
def same_machine(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """A node takes an unpacked directory for its own, two hours after the archive was written."""
    monkeypatch.setattr("raftify.storage.records.directory._is_same_file", lambda *_: True)
    with time_machine.travel(WRITTEN + timedelta(hours=2)):
        yield
