"""Attacks on the open port of real processes. For longer runs see `port.py`."""

from __future__ import annotations

from pathlib import Path
from random import Random

import pytest

from tests.robustness.attacks.attack_runner import Cost, attacked_cluster, changes, exceeded_limits
from tests.robustness.attacks.invalid_requests import INVALID_REQUESTS
from tests.robustness.attacks.malformed_requests import MALFORMED_REQUESTS
from tests.robustness.attacks.memory_limits import ELECTION_TIMEOUT
from tests.robustness.attacks.resource_exhaustion import RESOURCE_EXHAUSTION
from tests.robustness.state_machine import FOR_ANOTHER_CLUSTER, Sink
from tests.support.attacks.target import Attack

pytestmark = pytest.mark.slow


@pytest.mark.release
@pytest.mark.real
@pytest.mark.timeout(400)
@pytest.mark.skipif(not Path("/proc/self/fd").exists(), reason="measures by /proc")
@pytest.mark.parametrize(
    "attacks",
    [
        (*MALFORMED_REQUESTS, *INVALID_REQUESTS),
        RESOURCE_EXHAUSTION,
    ],
    ids=["content", "weight"],
)
async def test_cluster_withstands_all_attacks(
    attacks: tuple[Attack, ...], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # With this setting, the nodes are new interpreters. The memory limits were not made for forks.
    monkeypatch.setenv("PYTHONHASHSEED", "random")
    random = Random(4)
    # Twice the limit of `make check-attacks`, which measures the delays. A delay below this
    # limit must cause no election either, so it is also the election timeout of ten ticks.
    limit = 2 * ELECTION_TIMEOUT
    cluster = attacked_cluster(tmp_path, worst_write=limit, hold=1, tick_interval=limit / 10)
    async with cluster as runner:
        for attack in attacks:
            cost = await runner.run(attack, random)
            assert not cost.faults, cost


@pytest.mark.parametrize(
    ("acknowledged", "cost", "fault"),
    [
        (9, Cost("x", seconds=2.0, peak_mib=60, worst_write=0.1), ""),
        (0, Cost("x", seconds=0.1, peak_mib=60, worst_write=0.1), ""),
        (0, Cost("x", seconds=1.0, peak_mib=60, worst_write=0.1), "only 0 writes"),
        (3, Cost("x", seconds=8.0, peak_mib=60, worst_write=0.1), "only 3 writes"),
        (9, Cost("x", seconds=2.0, peak_mib=60, worst_write=2.1), "a write took more than 2 s"),
        (
            9,
            Cost("x", seconds=2.0, peak_mib=101, worst_write=0.1),
            "memory increased by more than 100",
        ),
    ],
)
def test_exceeded_limits_are_reported(acknowledged: int, cost: Cost, fault: str) -> None:
    found = exceeded_limits(cost, limit_mib=100, acknowledged=acknowledged, worst_write=2.0)
    assert [fault in text for text in found] == [True] * bool(fault)


async def test_applied_entry_of_another_cluster_is_reported() -> None:
    sink = Sink()
    await sink.apply(b"honest")
    assert not sink.counts
    await sink.apply(FOR_ANOTHER_CLUSTER)
    other = Sink()
    await other.restore(await sink.snapshot())
    assert (other.number, other.counts) == (2, {"for another cluster": 1})
    same = ("term", "leader_id", "role", "voters", "learners", "addresses", "max_id_kept")
    old = {**dict.fromkeys(same, 0), "node_id": 1, "descriptors": 9, "tasks": 9, "counts": {}}
    assert changes(old, old) == []
    assert changes(old, {**old, "counts": other.counts}) == [
        "node 1: counts {} -> Counter({'for another cluster': 1})"
    ]
