"""A benchmark publishes only the figures of a quiet machine, and only the measured parts."""

from __future__ import annotations

import shutil
import sys
import sysconfig
from collections.abc import Iterable
from pathlib import Path

import pytest

from benchmarks import machine, results
from benchmarks.driver import RATE
from benchmarks.peers import report
from benchmarks.run import Run, create_parser

SYSTEMS = (report.PRODUCTION, report.DEFAULT, report.SQLITE)


class Host:
    """Runs a benchmark on a machine with given properties, beside copies of the published files."""

    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self._directory = directory
        self._patch = monkeypatch.setattr
        self.files = [Path(shutil.copy(p, directory)) for p in (report.PUBLISHED, *report.PAGES)]
        self._patch(report, "PUBLISHED", self.files[0])
        self._patch(report, "PAGES", self.files[1:])
        self._patch(report.Report, "plot", lambda *_: None)
        self._patch(results, "find_spec", lambda _: None)  # a plot takes a second
        self._patch("os.environ", {})  # `Run` sets the secret

    def texts(self) -> list[str]:
        return [file.read_text(encoding="utf-8") for file in self.files]

    def measure(
        self,
        *,
        stolen: int = 1,
        speeds: Iterable[float] = (20.0, 21.0),
        build: str = machine.OPTIMIZED,
        options: Iterable[str] = (),
        systems: Iterable[str] = SYSTEMS,
    ) -> Path:
        """Measure the part `records` during 100 ticks. Return the file with the results."""
        stat = self._directory / "stat"
        stat.write_text("cpu  500 0 0 500 0 0 0 900 400 0\ncpu0 1 1 1 1 1 1 1 1 1 1\n")
        remaining = iter(speeds)
        self._patch(machine, "_STAT", stat)
        self._patch(machine, "measure_speeds", lambda _: [next(remaining)])
        self._patch(results, "interpreter_build", lambda: build)
        self._patch(sys, "argv", ["peers", "--results", str(self._directory), *options])

        async def work(run: Run) -> None:
            stat.write_text(f"cpu  550 0 0 {550 - stolen} 0 0 0 {900 + stolen} 450 0\n")
            run.results.settings[report.flush_time(report.FAST)] = 0.1
            for load in report.PARTS["records"]:
                for system in systems:
                    run.results.table(load).add(system, {RATE: 123_456})

        assert Run(create_parser("peers", "", ["records"], seconds=1)).main(work) == 0
        return self._directory / "peers.json"


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Host:
    return Host(tmp_path, monkeypatch)


def test_a_saved_run_replaces_only_its_parts(host: Host) -> None:
    before = report.Report.published()
    report.publish_files(host.measure())
    after = report.Report.published()
    assert after.medians[report.CALL_1] == before.medians[report.CALL_1]
    assert after.settings["calls"] == before.settings["calls"]
    _, readme, manual = (" ".join(text.split()) for text in host.texts())
    assert f"| {report.IMPORT} | 123,456 | 123,456 | 123,456 |" in readme
    assert "- `records`: medians of 3 alternating rounds" in manual
    assert (
        "The speed was 20.0 before, 21.0 after, and at most 21.0. The steal time was 1.0 %."
        in manual
    )


@pytest.mark.parametrize(
    ("conditions", "reason"),
    [
        ({"stolen": 12}, "the host has taken 12.0 % of the time"),
        ({"speeds": (20.0, 12.0)}, "has changed from 20.0 to 12.0"),
        ({"speeds": (12.0, 20.0)}, "has changed from 12.0 to 20.0"),
        ({"build": machine.UNOPTIMIZED}, "built without optimizations"),
        ({"options": ["--quick"]}, "only tests the program"),
    ],
)
def test_a_run_under_bad_conditions_is_not_published(
    host: Host, conditions: dict[str, object], reason: str
) -> None:
    before = host.texts()
    path = host.measure(**conditions)  # type: ignore[arg-type]
    with pytest.raises(SystemExit, match=reason):
        report.publish_files(path)
    assert host.texts() == before
    assert reason in path.with_suffix(".md").read_text(encoding="utf-8")


def test_a_run_cannot_remove_a_system_from_the_pages(host: Host) -> None:
    report.publish_files(host.measure())
    with pytest.raises(SystemExit, match="the run lacks SQLite"):
        report.publish_files(host.measure(systems=SYSTEMS[:2]))


@pytest.mark.parametrize(
    ("variables", "scheme", "prefix", "expected"),
    [
        ({"CONFIG_ARGS": "'--enable-optimizations'"}, "venv", "/opt/conda", machine.OPTIMIZED),
        ({"CONFIG_ARGS": "'--enable-shared'"}, "venv", "/opt/pyenv", machine.UNOPTIMIZED),
        ({"CONFIG_ARGS": "'--enable-shared'"}, "deb_system", "/usr", machine.OPTIMIZED),
        ({"CONFIG_ARGS": "", "Py_DEBUG": 1}, "deb_system", "/usr", machine.UNOPTIMIZED),
        ({"CONFIG_ARGS": "'--enable-shared'"}, "venv", "/usr", machine.UNKNOWN),
        ({}, "nt", "C:/Python", machine.UNKNOWN),
    ],
)
def test_the_build_of_the_interpreter(
    variables: dict[str, object],
    scheme: str,
    prefix: str,
    expected: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(sysconfig, "get_config_var", variables.get)
        patch.setattr(sysconfig, "get_scheme_names", lambda: (scheme,))
        patch.setattr(sys, "base_prefix", prefix)
        build = machine.interpreter_build()
    assert build == expected
