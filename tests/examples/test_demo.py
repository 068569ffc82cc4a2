"""The checks of the demo detect errors. The demo succeeds, and all its processes exit."""

from __future__ import annotations

import re
import signal
import sys
from pathlib import Path

import pytest

from examples.demo.__main__ import create_empty_directory, main
from examples.demo.checks import check_calls, check_writes
from examples.demo.writers import History
from raftify.errors import DeadlineExceeded, NoLeader, RaftifyError
from tests.support.programs import (
    names_in,
    needs_proc,
    processes_of,
    program,
    wait_for_exit,
)

pytestmark = pytest.mark.slow


NODES = (1, 2, 3)


def history(acknowledged: list[str], unknown: list[str] | None = None) -> History:
    return History(acknowledged=acknowledged, unknown=unknown or [])


def results(history: History, *counts: dict[str, int]) -> list[bool]:
    """Return the result of each check: nothing missing, repeated or unsent, and equal data."""
    nodes = dict(zip(NODES, counts, strict=True))
    return [check.passed for check in check_writes(history, nodes)]


def test_all_checks_pass_if_each_node_has_each_write_once() -> None:
    writes = {"a": 1, "b": 1}
    assert results(history(["a", "b"]), writes, writes, writes) == [True] * 4


def test_a_write_with_unknown_outcome_may_be_applied_or_not() -> None:
    applied, not_applied = {"a": 1, "u": 1}, {"a": 1}
    assert all(results(history(["a"], ["u"]), applied, applied, applied))
    assert all(results(history(["a"], ["u"]), not_applied, not_applied, not_applied))


@pytest.mark.parametrize(("error", "unknown"), [(NoLeader(""), []), (DeadlineExceeded(""), ["b"])])
def test_a_failed_call_is_detected(error: RaftifyError, unknown: list[str]) -> None:
    recorded = history(["a"])
    assert check_calls(recorded).passed
    recorded.fail("b", error)
    assert not check_calls(recorded).passed
    assert type(error).__name__ in check_calls(recorded).result
    assert recorded.unknown == unknown


def test_a_missing_write_is_detected() -> None:
    writes = {"a": 1, "b": 1}
    assert results(history(["a", "b"]), writes, {"a": 1}, writes) == [False, True, True, False]


def test_a_repeated_write_is_detected() -> None:
    acknowledged_twice, unknown_twice = {"a": 2, "u": 1}, {"a": 1, "u": 2}
    for writes in (acknowledged_twice, unknown_twice):
        assert results(history(["a"], ["u"]), writes, writes, writes) == [True, False, True, True]


def test_a_repeated_write_is_detected_by_its_result() -> None:
    recorded = History()
    recorded.acknowledge("a", 2, 0.0)
    assert results(recorded, {"a": 1}, {"a": 1}, {"a": 1}) == [True, False, True, True]


def test_a_write_without_a_client_is_detected() -> None:
    writes = {"a": 1, "ghost": 1}
    assert results(history(["a"]), writes, writes, writes) == [True, True, False, True]


def test_a_history_without_writes_fails() -> None:
    assert results(history([]), {}, {}, {}) == [False, True, True, True]


def test_the_longest_gap_after_the_kill() -> None:
    recorded = History(acknowledged_at=[0.0, 5.0, 6.0, 6.1, 8.1, 8.2])
    assert recorded.longest_gap_after(6.0) == pytest.approx(2.0)
    assert recorded.longest_gap_after(6.05) == pytest.approx(2.0)
    assert recorded.longest_gap_after(8.2) == 0.0


@pytest.mark.real
@pytest.mark.timeout(120)
@needs_proc
async def test_the_demo_succeeds(tmp_path: Path) -> None:
    async with program("-m", "examples.demo", "--keep", str(tmp_path)) as demo:
        output, _ = await demo.communicate()
    assert demo.returncode == 0, output.decode()
    assert b"All checks passed" in output
    assert re.search(rb"no call failed .* calls, 0 failed", output)
    assert processes_of(tmp_path) == []


@pytest.mark.real
@pytest.mark.timeout(120)
@needs_proc
@pytest.mark.parametrize(("number", "code"), [(signal.SIGINT, 130), (signal.SIGTERM, 143)])
async def test_a_stopped_demo_leaves_no_process_and_no_file(
    tmp_path: Path, number: signal.Signals, code: int
) -> None:
    async with program("-m", "examples.demo", TMPDIR=str(tmp_path)) as demo:
        assert demo.stdout is not None
        async for line in demo.stdout:
            if b"Kill the leader while" in line:
                break
        assert [name[:13] for name in names_in(tmp_path)] == ["raftify-demo-"]
        nodes = processes_of(tmp_path)
        assert len(nodes) == len(NODES)
        demo.send_signal(number)
        await demo.communicate()
    assert demo.returncode == code
    await wait_for_exit(nodes, timeout=10.0)
    assert processes_of(tmp_path) == []
    assert names_in(tmp_path) == []


def test_the_directory_for_keep_must_be_new_or_empty(tmp_path: Path) -> None:
    assert create_empty_directory(tmp_path / "new" / "deep") == ""
    assert create_empty_directory(tmp_path / "new" / "deep") == ""
    assert "not empty" in create_empty_directory(tmp_path / "new")
    (tmp_path / "file").touch()
    assert create_empty_directory(tmp_path / "file") == f"{tmp_path / 'file'} is a file"
    assert "Not a directory" in create_empty_directory(tmp_path / "file" / "below")


def test_an_invalid_directory_for_keep_is_a_usage_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "file").touch()
    monkeypatch.setattr(sys, "argv", ["demo", "--keep", str(tmp_path / "file")])
    with pytest.raises(SystemExit) as end:
        main()
    assert end.value.code == 2
    assert capsys.readouterr().err.splitlines()[-1].endswith("is a file")
