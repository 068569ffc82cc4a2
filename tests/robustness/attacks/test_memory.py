"""The formula in docs/explanation/memory.md. For longer runs see `memory.py`."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftify import Config
from raftify.coordination.store.quota import Limits
from raftify.raft.transport.incoming.budget import accounts
from tests.robustness.attacks.memory import attack_service, documented_terms

MIB = 1 << 20


def test_the_formula_has_the_default_settings() -> None:
    (terms, total), config = documented_terms(), Config()
    log = config.entry_cache_bytes + config.raft_config.max_uncommitted_size
    assert terms["Log"] * MIB == log + 2 * config.max_send_queue_bytes + 64 * MIB
    assert terms["Data"] * MIB == 2 * (Limits().data_bytes + Limits().history_bytes)
    assert terms["Messages"] * MIB == 4 * config.max_client_bytes
    assert terms["Large response"] * MIB == 2 * config.max_response_bytes
    assert terms["Calls"] == round(5 * config.max_client_calls * 96 / 1024)
    long_calls = accounts._CAPACITY["long"] // 2 * config.max_client_calls
    assert terms["Long calls"] == round(long_calls * 64 / 1024)
    assert sum(terms.values()) == total


@pytest.mark.real
@pytest.mark.release
@pytest.mark.timeout(600)
@pytest.mark.skipif(not Path("/proc/self/fd").exists(), reason="measures by /proc")
async def test_a_client_cannot_exceed_the_documented_memory(tmp_path: Path) -> None:
    outcome = await attack_service(tmp_path, seconds=30)
    assert max(outcome.peaks.values()) < documented_terms()[1], outcome.peaks
