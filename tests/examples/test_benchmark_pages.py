"""The publication of the figures of the benchmarks."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from benchmarks import markdown
from benchmarks.downtime import events
from benchmarks.downtime.report import Report as DowntimeReport
from benchmarks.driver import FOLLOWER_CPU, LEADER_CPU, P50, P99, RATE
from benchmarks.peers.__main__ import parts_with
from benchmarks.peers.machine import describe_machine
from benchmarks.peers.pages import PagesReport
from benchmarks.peers.report import FLUSH, SLOW_WRITE, WRITE, Sample
from benchmarks.systems.catalog import LIBRARIES, TYPED, System
from tests.support.programs import names_in

pytestmark = pytest.mark.slow


def rounds(system: System, in_flight: int, *values: float) -> list[Sample]:
    names = (RATE, P50, P99, LEADER_CPU, FOLLOWER_CPU)
    return [Sample(WRITE, system.title, in_flight, dict.fromkeys(names, each)) for each in values]


def report_of(samples: list[Sample]) -> PagesReport:
    return PagesReport(describe_machine() | {"rounds": 3, "seconds": 1, FLUSH: 0.1}, samples)


def test_the_pages_get_the_medians_of_a_run_without_objections(tmp_path: Path) -> None:
    pages = [Path(shutil.copy(path, tmp_path)) for path in (markdown.README, markdown.MANUAL_PAGE)]
    results = report_of(rounds(TYPED, 1, 260_000, 180_000, 200_000))
    results.objections.append("the machine was busy")
    row = f"| {WRITE} | {TYPED.title} | 200,000 ±10% |"
    with pytest.raises(SystemExit):
        results.publish(pages, tmp_path)
    assert not any(row in page.read_text(encoding="utf-8") for page in pages)
    assert len(names_in(tmp_path)) == len(pages)

    results.objections.clear()
    results.publish(pages, tmp_path)
    results.publish(pages, tmp_path)
    assert [page.read_text(encoding="utf-8").count(row) for page in pages] == [1, 1]
    assert {"rates.svg", "latency.svg"} <= set(names_in(tmp_path))


def test_both_disks_share_their_rounds():
    loads = parts_with([TYPED])["writes"]
    disks = {load.title: load.rows.get(TYPED.title) for load in loads}
    assert (disks[WRITE].has_slow_disk, disks[SLOW_WRITE].has_slow_disk) == (False, True)


def test_the_readme_has_the_better_rate_of_a_peer_in_each_cell() -> None:
    default, other = LIBRARIES["hashicorp"]
    samples = rounds(default, 1, 20) + rounds(default, 64, 30)
    samples += rounds(other, 1, 10) + rounds(other, 64, 40)
    table = report_of(samples).blocks()["rates"]
    assert "| hashicorp/raft, best settings | 20 | 40 |  |" in table


def test_the_downtimes_replace_only_their_own_table(tmp_path: Path) -> None:
    page = Path(shutil.copy(markdown.MANUAL_PAGE, tmp_path))
    marker = "<!-- benchmark: downtime -->"
    before, _ = page.read_text(encoding="utf-8").split(marker)
    samples = [events.Sample("kill", "node", "ours", ms, [], 1) for ms in (9000, 1, 2000)]
    results = DowntimeReport({"nodes": 3}, samples, ["the machine was busy"])
    with pytest.raises(SystemExit):
        results.publish([page], tmp_path)
    assert names_in(tmp_path) == [page.name]

    results.objections.clear()
    results.publish([page], tmp_path)
    above, below = page.read_text(encoding="utf-8").split(marker)
    assert above == before
    assert "| ours | 2,000 |" in below
    assert "downtime.svg" in names_in(tmp_path)
