"""The leak detection finds leaks of each kind, and accepts normal variation."""

from __future__ import annotations

import random
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from tests.robustness.load.growth import TOLERANCE, judge, judge_restarts, regression
from tests.robustness.load.samples import SampleFile
from tests.robustness.process_metrics import Sample

pytestmark = pytest.mark.slow


IDLE = Sample(
    seconds=0, phase="steady", who="node-1", memory_kib=28_000, resident_kib=60_000,
    descriptors=34, threads=12, tasks=21, objects=35_000, disk_kib=2_700, log_kib=1_300,
    writes=0, p50_ms=4, p99_ms=20,
)  # fmt: skip
HOUR = [replace(IDLE, seconds=10.0 * i) for i in range(300)]


def noisy(samples: list[Sample]) -> list[Sample]:
    """Add the normal variation of a node's memory, log size and tasks to the samples."""
    source = random.Random(5)
    return [
        replace(
            s,
            memory_kib=s.memory_kib + source.randrange(1500),
            log_kib=s.log_kib + source.randrange(900),
            tasks=s.tasks + source.randrange(12),
        )
        for s in samples
    ]


def test_hour_without_leak_is_accepted() -> None:
    findings = judge(noisy(HOUR))
    assert {f.what for f in findings} == set(TOLERANCE)
    assert not [str(f) for f in findings if f.grown]


@pytest.mark.parametrize(
    ("what", "per_sample"),
    [
        ("memory_kib", 10 * 300 * 16 / 1024),  # 16 bytes for each of 300 writes per second
        ("descriptors", 1 / 60),  # one in ten minutes
        ("threads", 1 / 60),
        ("tasks", 1 / 20),
        ("objects", 30),
        ("disk_kib", 10),
        ("log_kib", 10),
    ],
)
def test_leak_is_found(what: str, per_sample: float) -> None:
    leaking = []
    for number, sample in enumerate(noisy(HOUR)):
        grown: dict[str, Any] = {what: int(getattr(sample, what) + per_sample * number)}
        leaking.append(replace(sample, **grown))
    assert [f.what for f in judge(leaking) if f.grown] == [what]


@pytest.mark.parametrize("what", ["descriptors", "threads", "tasks"])
@pytest.mark.parametrize("at", range(75, 300, 15))
def test_single_step_of_a_count_is_accepted(what: str, at: int) -> None:
    """Such a step occurs when another node becomes leader."""
    samples: list[Sample] = []
    for number, sample in enumerate(noisy(HOUR)):
        more: dict[str, Any] = {what: getattr(sample, what) + (8 if number >= at else 0)}
        samples.append(replace(sample, **more))
    assert not [str(f) for f in judge(samples) if f.grown]


def test_samples_can_be_read_from_the_file(tmp_path: Path) -> None:
    with SampleFile(tmp_path / "load.csv") as file:
        for sample in HOUR:
            file.add(sample)
            file.add(replace(sample, who="node-2", p99_ms=1.25))
        assert file.latest["node-2"].p99_ms == 1.25
        assert file.read()[::2] == HOUR


def test_too_few_samples_are_rejected() -> None:
    for few in ([], HOUR[:5]):
        with pytest.raises(ValueError, match="increase the duration"):
            judge(few)


def test_connections_to_restarted_nodes_must_be_released() -> None:
    steady = [s for other in ("node-1", "node-2") for s in (replace(t, who=other) for t in HOUR)]
    calm = [replace(IDLE, phase="calm", who=who, seconds=3600) for who in ("node-1", "node-2")]
    assert not any(f.grown for f in judge_restarts([*steady, *calm], "node-2"))
    kept = [replace(s, descriptors=s.descriptors + 4) for s in calm]
    grown = [(f.who, f.what) for f in judge_restarts([*steady, *kept], "node-2") if f.grown]
    assert grown == [("node-1", "descriptors")]


def test_new_leader_may_have_as_many_tasks_as_the_old_one() -> None:
    leader = [replace(s, tasks=25) for s in HOUR]
    follower = [replace(s, who="node-2") for s in HOUR]
    calm = [replace(IDLE, phase="calm", who="node-2", tasks=25, seconds=3600)]
    assert not any(f.grown for f in judge_restarts([*leader, *follower, *calm], "node-1"))


@pytest.mark.parametrize(
    ("owner", "what", "streams", "leak"),
    [
        ("client", "tasks", 6, 10),
        ("client", "descriptors", 5, 7),
        ("node-2", "tasks", 16, 20),
        ("node-2", "descriptors", 4, 6),
    ],
)
def test_streams_to_former_leaders_may_stay(owner: str, what: str, streams: int, leak: int) -> None:
    names = ("node-1", "node-2", "node-3", "client")
    steady = [replace(s, who=who) for who in names for s in HOUR]
    calm = [replace(IDLE, phase="calm", who=who, seconds=3600) for who in names]

    def grown(more: int) -> list[str]:
        later = []
        for sample in calm:
            kept: dict[str, Any] = {what: getattr(sample, what) + more * (sample.who == owner)}
            later.append(replace(sample, **kept))
        return [f.what for f in judge_restarts([*steady, *later], "node-1") if f.grown]

    assert grown(streams) == []
    assert grown(leak) == [what]


def test_regression_of_a_straight_line_is_exact() -> None:
    assert regression([0, 1, 2, 3], [1, 3, 5, 7]) == (2, 0)
