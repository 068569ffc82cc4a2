"""The calculations of the benchmark, and a short run."""

from __future__ import annotations

import asyncio
import importlib.util
import itertools
import json
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path

import pytest

from benchmarks import records
from benchmarks.driver import RATE, Cluster, InvalidRun, Program
from benchmarks.load import percentile, run_round, run_round_in_threads
from benchmarks.peers import report
from benchmarks.peers.disk import slow_disk
from benchmarks.process import ELECTION_TICK_VARIABLE
from benchmarks.results import Results, Table
from benchmarks.systems.catalog import ETCD, SYSTEMS, Unavailable, from_checkout, prepare
from examples.support.children import TOP
from tests.support.programs import names_in, needs_proc, processes_of, program


def test_percentile() -> None:
    ordered = [float(n) for n in range(1, 101)]
    assert percentile(ordered, 0.50) == 50
    assert percentile(ordered, 0.99) == 99
    assert percentile(ordered, 1.0) == 100
    assert percentile([7.0], 0.01) == 7
    assert percentile([1.0, 2.0], 0.50) == 1
    assert percentile([1.0, 2.0], 0.51) == 2


def test_a_table_shows_the_median_of_each_cell() -> None:
    table = Table()
    for rate, latency in ((1000, 2), (9000, 1), (2000, 7)):
        table.add("a", {"rate": rate, "ms": latency})
    table.add("b", {"ms": 12.34})
    assert table.as_markdown().splitlines()[2:] == ["| a | 2,000 | 2.00 |", "| b |  | 12.3 |"]


def test_targets_are_ratios_of_the_measured_medians() -> None:
    results, slow = Results(), report.local_write(report.SLOW, 1)
    for load, system, rates in (
        (report.READ_64, report.DEFAULT, (10, 65, 90)),
        (report.READ_64, report.PRODUCTION, (1,)),
        (report.READ_64, report.ETCD, (100,)),
        (report.LOCK, report.PRODUCTION, (100,)),
        (slow, report.OURS, (95,)),
        (slow, report.HASHICORP, (100,)),
    ):
        for rate in rates:
            results.table(load).add(system, {RATE: rate})
    for ratio in report.Report.of({}, results.tables).ratios():
        results.add_target(*ratio)
    results.add_target("seconds", 3, 2, at_most=True)
    assert results.tables["Targets"].as_markdown().splitlines()[2:] == [
        f"| {report.READ_64}, relative to etcd from Python | 0.65 | 2.00 | missed |",
        f"| {slow}, relative to hashicorp/raft | 0.95 | 0.90 | reached |",
        "| seconds | 3.00 | 2.00 | missed |",
    ]


@pytest.mark.parametrize("page", report.PAGES, ids=lambda page: page.name)
def test_the_pages_show_the_published_results(page: Path) -> None:
    """`python -m benchmarks.peers.report` writes them again."""
    text, published = page.read_text(encoding="utf-8"), report.Report.published()
    assert published.fill(text) == text
    published.medians[report.LOCK][report.PRODUCTION][RATE] += 1
    assert published.fill(text) != text


_FLUSHES = """
import json, lmdb, os, timeit
plain = os.open("plain", os.O_WRONLY | os.O_CREAT)
synced = os.open("synced", os.O_WRONLY | os.O_CREAT | os.O_DSYNC)
store = lmdb.open("store")
def commit():
    with store.begin(write=True) as transaction:
        transaction.put(b"key", b"value")
calls = (
    lambda: os.fsync(plain),
    lambda: os.fdatasync(plain),
    lambda: os.pwrite(synced, b"data", 0),
    commit,
    lambda: [os.pwrite(plain, b"data", 0) for _ in range(1000)],
)
print(json.dumps([timeit.timeit(call, number=1) for call in calls]))
"""


@pytest.mark.real
def test_the_slow_disk_delays_each_flush_and_no_other_write(tmp_path: Path) -> None:
    delay = 0.05
    try:
        prefix = slow_disk(tmp_path, int(1e6 * delay))
    except Unavailable as error:
        pytest.skip(str(error))
    output = subprocess.check_output([*prefix, sys.executable, "-c", _FLUSHES], cwd=tmp_path)
    *flushes, commit, plain_writes = json.loads(output)
    assert min(flushes) >= delay
    assert commit >= 2 * delay  # the data and the meta page
    assert plain_writes < 100 * delay
    assert (tmp_path / "synced").read_bytes() == b"data"


@pytest.mark.parametrize(("name", "compiler"), [("etcd", "go"), ("raftify-rs", "cargo")])
def test_only_a_missing_program_needs_a_compiler(
    name: str, compiler: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    system = {**SYSTEMS, "etcd": ETCD}[name]
    with pytest.raises(Unavailable, match=f"needs the program {compiler},"):
        prepare(system, tmp_path)
    (tmp_path / name).touch()
    assert prepare(system, tmp_path).program.command == [str(tmp_path / name)]


@pytest.mark.real
def test_raftify_is_imported_from_the_other_checkout(tmp_path: Path) -> None:
    (tmp_path / "raftify").mkdir()
    (tmp_path / "raftify" / "__init__.py").write_text("raise SystemExit(42)")
    command = from_checkout(tmp_path).program.command
    assert subprocess.run(command, cwd=TOP, check=False).returncode == 42


@pytest.mark.real
@pytest.mark.parametrize(
    ("field", "message"), [("term", "was replaced"), ("writes", "only 0 writes were acknowledged")]
)
async def test_an_invalid_run_is_detected(field: str, message: str, tmp_path: Path) -> None:
    node = f"""
import json, sys
for number, _ in enumerate(sys.stdin):
    state = dict(leader=True, term=0, writes=0) | dict({field}=number)
    print(json.dumps([number, state, None]), flush=True)
"""
    with pytest.raises(InvalidRun, match=message):
        async with Cluster.open(Program([sys.executable, "-c", node]), tmp_path, size=1):
            pass


@pytest.fixture
def stable_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    """Set an election timeout of 5 s, because a benchmark fails after an election."""
    monkeypatch.setenv(ELECTION_TICK_VARIABLE, "50")


def clock_of(milliseconds: int) -> Callable[[], float]:
    """Return a clock that advances by `milliseconds` with each call."""
    ticks = itertools.count(0, milliseconds)
    return lambda: next(ticks) / 1000


async def test_the_number_of_concurrent_proposals() -> None:
    in_flight, maximum = 0, 0

    async def propose(_data: bytes) -> bytes:
        nonlocal in_flight, maximum
        in_flight += 1
        maximum = max(maximum, in_flight)
        await asyncio.sleep(0)
        in_flight -= 1
        return b""

    result = await run_round(propose, b"", in_flight=7, seconds=0.1, clock=clock_of(1))
    assert maximum == 7
    assert 0 < result["p50_ms"] <= result["p99_ms"]


def test_the_threads_of_a_round_call_concurrently() -> None:
    barrier = threading.Barrier(4, timeout=30)
    assert run_round_in_threads(barrier.wait, threads=4, seconds=0)["acknowledged"] == 4


async def test_late_writes_are_not_counted() -> None:
    async def propose(_data: bytes) -> bytes:
        return b""

    # The clock is read at 0 and 30 ms, and after each write. The writes at 60 and 90 ms count.
    result = await run_round(propose, b"", in_flight=1, seconds=0.1, clock=clock_of(30))
    assert result["per_second"] == pytest.approx(2 / 0.09)
    assert result["p50_ms"] == pytest.approx(30)
    assert result["acknowledged"] == 3
    assert (await run_round(propose, b"", in_flight=4, seconds=0))["acknowledged"] == 4


async def test_a_pause_at_the_end_lowers_the_rate() -> None:
    clock = iter([0, 0, 0.01, 0.02, 5]).__next__
    result = await run_round(asyncio.sleep, 0, in_flight=1, seconds=1, clock=clock)
    assert result["per_second"] == pytest.approx(2 / 0.99)


async def test_a_failed_write_ends_the_round() -> None:
    async def propose(_data: bytes) -> bytes:
        raise ConnectionError("lost")

    with pytest.RaisesGroup(ConnectionError, ConnectionError):
        await run_round(propose, b"", in_flight=2, seconds=0.02)


@pytest.mark.real
@pytest.mark.timeout(120)
@needs_proc
@pytest.mark.long
@pytest.mark.usefixtures("stable_leader")
async def test_a_quick_run_writes_the_results(tmp_path: Path) -> None:
    async with program("-m", "benchmarks.cluster", "--quick", "--results", str(tmp_path)) as bench:
        output, _ = await bench.communicate()
    assert bench.returncode == 0, output.decode()
    results = json.loads((tmp_path / "cluster.json").read_text())
    assert [len(table["rows"]) for table in results["tables"].values()] == [8, 3, 4, 3, 3, 4]
    assert all(row[RATE][0] > 0 for row in results["tables"]["Writes"]["rows"].values())
    assert results["settings"]["raftify-py"] != "not installed"
    assert "| local, 1,024 in flight |" in (tmp_path / "cluster.md").read_text()
    has_matplotlib = importlib.util.find_spec("matplotlib") is not None
    plot = ["cluster.png"] if has_matplotlib else []
    assert names_in(tmp_path) == ["cluster.json", "cluster.md", *plot]
    assert processes_of(tmp_path) == []


@pytest.mark.real
@pytest.mark.timeout(600)
@needs_proc
@pytest.mark.long
async def test_a_million_records_need_little_memory_and_pause_no_write(tmp_path: Path) -> None:
    """The limits allow for a loaded machine. With the state in memory, it took 875 MiB and 9 s."""
    arguments = ("--only", "records", "--records", "1000000", "--results", str(tmp_path))
    async with program("-m", "benchmarks.records", "--seconds", "0.01", *arguments) as bench:
        output, _ = await bench.communicate()
    assert bench.returncode == 0, output.decode()
    table, _ = json.loads((tmp_path / "records.json").read_text())["tables"].values()
    rows = table["rows"]
    assert max(row[records.MEMORY][0] for row in rows.values()) < 300
    assert rows["clean start"][records.SECONDS] < rows["start after a crash"][records.SECONDS]
    for step in ("a snapshot on each member", "join with an empty disk"):
        # A write that waits for one of three snapshots takes a third of the step. A busy machine
        # prolongs both the step and the other writes.
        assert rows[step][records.SLOWEST][0] < max(2, rows[step][records.SECONDS][0] / 8)


@pytest.mark.real
@pytest.mark.timeout(120)
@pytest.mark.long
async def test_measuring_the_costs_of_an_index(tmp_path: Path) -> None:
    options = ("--quick", "--only", "store", "--results", str(tmp_path))
    async with program("-m", "benchmarks.upgrades", *options) as bench:
        output, _ = await bench.communicate()
    assert bench.returncode == 0, output.decode()
    tables = json.loads((tmp_path / "upgrades.json").read_text())["tables"]
    assert [len(table["rows"]) for table in tables.values()] == [11, 2, 2]


@pytest.mark.real
@pytest.mark.timeout(120)
async def test_profiling_the_leader(tmp_path: Path) -> None:
    async with program(
        "-m", "benchmarks.cluster", "--quick", "--profile", "64", "--results", str(tmp_path)
    ) as bench:
        output, _ = await bench.communicate()
    assert bench.returncode == 0, output.decode()
    assert b"tottime" in output
    assert (tmp_path / "leader.prof").stat().st_size > 0


@pytest.mark.real
@pytest.mark.timeout(120)
@pytest.mark.long
@pytest.mark.usefixtures("stable_leader")
async def test_measuring_a_restart(tmp_path: Path) -> None:
    options = ("--quick", "--only", "restart", "--results", str(tmp_path))
    async with program("-m", "benchmarks.scale", *options) as bench:
        output, _ = await bench.communicate()
    assert bench.returncode == 0, output.decode()
    assert "| 1,000 entries after the snapshot |" in (tmp_path / "scale.md").read_text()


@pytest.mark.long
@pytest.mark.timeout(180)
@pytest.mark.usefixtures("stable_leader")
async def test_measuring_a_state_class(tmp_path: Path) -> None:
    async with program("-m", "benchmarks.objects", "--quick", "--results", str(tmp_path)) as bench:
        output, _ = await bench.communicate()
    assert bench.returncode == 0, output.decode()
    assert "of hand-written" in (tmp_path / "objects.md").read_text()


@pytest.mark.real
@needs_proc
@pytest.mark.long
@pytest.mark.timeout(180)
@pytest.mark.usefixtures("stable_leader")
async def test_measuring_timers(tmp_path: Path) -> None:
    parts = "--only", "lateness", "backlog", "waiting", "children"  # "effects" has the same code
    options = "--quick", "--results", str(tmp_path), *parts
    async with program("-m", "benchmarks.jobs", *options) as bench:
        output, _ = await bench.communicate()
    assert bench.returncode == 0, output.decode()
    assert "timers per second" in (tmp_path / "jobs.md").read_text()
    assert "async def, in a child" in (tmp_path / "jobs.md").read_text()
