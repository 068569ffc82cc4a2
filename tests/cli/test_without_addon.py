"""The tools name a missing or unusable add-on, and approve nothing that they cannot check."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from raftify.cli.main import make_parser
from raftify.monitoring.addon import load_addon
from raftify.version import VERSION
from tests.cli.log_directories import create_survivor
from tests.cli.test_repair import (
    HEALTHY,
    Run,
    node,
    run,  # noqa: F401 - a fixture
)
from tests.support.reports import event

# ruff: noqa: F811 - the tests use the imported fixture

INSTALL = f"in a checkout of raftify {VERSION}, run `pip install ./addons/objects`"
SERVE = "--address=a:1 --cluster=a:1 --data-dir=data"


@pytest.fixture(autouse=True)
def entries(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[Mock]]:
    """The entry points of the installed add-ons. There is none, whatever the environment has."""

    def forget_addon() -> None:
        load_addon.cache_clear()
        make_parser.cache_clear()

    found: list[Mock] = []
    monkeypatch.setattr("raftify.monitoring.addon.entry_points", lambda group: found)
    forget_addon()
    yield found
    forget_addon()


@pytest.mark.parametrize(
    "command",
    [
        "call a:1 deposit {}",
        "call --help",
        "jobs",
        "jobs list a:1 --json",
        "work a:1 bank:Bank",
        "export a:1 file",
        "check-upgrade bank:Bank a:1",
        "describe tables a:1",
        "describe records --table=t a:1",
    ],
)
def test_a_command_of_the_addon_names_it(run: Run, command: str) -> None:
    code, output = run(command, {})
    assert (code, INSTALL in output, output.count("\n")) == (2, True, 1)


def test_the_help_has_no_command_of_the_addon(run: Run) -> None:
    code, output = run("--help", {})
    assert (code, "backup" in output, "check-upgrade" in output) == (0, True, False)


@pytest.mark.real
@pytest.mark.parametrize(
    ("source", "is_named"),
    [
        ("raise ModuleNotFoundError(name='raftify_objects')", True),
        ("class Bank: ...", True),
        ("import a_missing_library", False),
    ],
)
def test_serve_names_the_addon(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, source: str, is_named: bool
) -> None:
    module = f"bank_{len(source)}"
    (tmp_path / f"{module}.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    # These would change the process of the tests.
    for name in ("faulthandler", "handle_signal", "set_up_logs"):
        monkeypatch.setattr(f"raftify.cli.serve.{name}", Mock())
    code, output = run(f"serve {module}:Bank {SERVE}", {})
    assert (code, INSTALL in output) == (2, is_named)


@pytest.mark.parametrize(
    ("version", "error", "message"),
    [("0.0.1", None, "0.0.1 does not work with"), (VERSION, ImportError("lost"), "Error: lost")],
)
def test_an_unusable_addon_is_an_error(
    run: Run, entries: list[Mock], version: str, error: Exception | None, message: str
) -> None:
    entries.append(Mock(dist=Mock(version=version), load=Mock(side_effect=error)))
    code, output = run("status a:1", HEALTHY)
    assert (code, message in output, INSTALL in output) == (2, True, True)


@pytest.mark.parametrize("kind", ["shape", "commands"])
@pytest.mark.parametrize("command", ["can-stop a:1 b", "replace a:1 --old b --new c"])
def test_a_problem_of_the_addon_prevents_a_stop(run: Run, command: str, kind: str) -> None:
    code, output = run(f"member {command}", HEALTHY | node(3, problems=[event(kind, 1)]))
    assert (code, f"c has a problem with its {kind}" in output) == (1, True)


def test_a_wait_cannot_know_the_end_of_an_upgrade(run: Run) -> None:
    nodes = HEALTHY | node(1, counts={"data_version": 1})
    assert run("status a:1 --wait=1", HEALTHY)[0] == run("status a:1", nodes)[0] == 0
    code, output = run("status a:1 --wait=1", nodes)
    assert (code, INSTALL in output) == (2, True)


def test_verify_does_not_approve_the_data_of_the_addon(run: Run, tmp_path: Path) -> None:
    create_survivor(tmp_path / "data")
    assert run("verify data", {}) == (0, "data is valid\n")
    (tmp_path / "data/records").mkdir()  # after a crash, the add-on cannot check it either
    code, output = run("verify data", {})
    assert (code, "was not checked" in output) == (0, True)
    (tmp_path / "data/records/CLEAN").touch()
    code, output = run("verify data", {})
    assert (code, INSTALL in output) == (2, True)
