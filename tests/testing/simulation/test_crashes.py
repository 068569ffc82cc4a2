"""Crash a node at every `await` and in every disk write while the cluster commits a few entries.

The run also takes snapshots and compacts the log. Each crash is tested as a power failure and as
kill -9.
"""

from __future__ import annotations

import pytest

from tests.testing.simulation.crash_sweep import at_await, in_write, sweep

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("power_lost", [True, False], ids=["power lost", "kill -9"])
@pytest.mark.parametrize(("leads", "least"), [(True, 60), (False, 25)], ids=["leader", "follower"])
def test_a_crash_at_any_await_loses_no_acknowledged_entry(
    *, leads: bool, least: int, power_lost: bool
) -> None:
    assert sweep(at_await(power_lost=power_lost), leads=leads, limit=400) in range(least, 400)


@pytest.mark.parametrize("power_lost", [True, False], ids=["power lost", "kill -9"])
@pytest.mark.parametrize("leads", [True, False], ids=["leader", "follower"])
def test_a_crash_in_any_disk_write_loses_no_acknowledged_entry(
    *, leads: bool, power_lost: bool
) -> None:
    for seed in range(2):  # the interrupted write takes effect with one seed only
        found = sweep(in_write(power_lost=power_lost), leads=leads, limit=100, seed=seed)
        assert found in range(6, 100)
