"""Golden tests: scripts with the Readies and messages of each step."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.core.datadriven import run
from tests.core.golden.runner import GoldenRunner, rewrite, update_output

SCRIPTS = sorted((Path(__file__).parent / "scripts").glob("*.txt"))


def test_there_are_scripts() -> None:
    assert len(SCRIPTS) >= 25


@pytest.mark.parametrize("path", SCRIPTS, ids=lambda path: path.stem)
def test_golden(path: Path, request: pytest.FixtureRequest) -> None:
    """Compare the output with the script, or update the script with --rewrite-golden."""
    if request.config.getoption("--rewrite-golden", default=False):
        if rewrite(path):
            pytest.skip("updated: review the difference")
        return
    run(path, GoldenRunner().handle)


SCRIPT = "# comment\n\nadd-nodes 1\n----\n{}\n\nraft-state\n----\n{}\n"


def test_updating_changes_only_the_output() -> None:
    expected = SCRIPT.format("ok", "1: FOLLOWER term=1 vote=0 leader=0 commit=1")
    assert update_output(SCRIPT.format("wrong\nlines", "wrong")) == expected
    assert update_output(SCRIPT.format("wrong", "").rstrip("\n")) == expected
    assert update_output(expected) == expected


def test_different_output_fails_until_the_script_is_updated(tmp_path: Path) -> None:
    path = tmp_path / "story.txt"
    path.write_text(SCRIPT.format("ok", "1: LEADER"))
    with pytest.raises(
        AssertionError, match=r"story\.txt:7: expected\n1: LEADER\ngot\n1: FOLLOWER"
    ):
        run(path, GoldenRunner().handle)
    assert rewrite(path)
    run(path, GoldenRunner().handle)
    assert not rewrite(path)


@pytest.mark.parametrize(
    ("script", "error"),
    [
        ("no-such 1\n----\n", "line 1: unknown command `no-such`"),
        ("add-nodes 1\n----\nok\n\nraft-state\n----\n\ncampaign 1 2\n----\n", "line 8: unknown"),
        ("add-nodes 1\n----\nok\n\ntransfer-leadership 1 to=(1 2)\n----\n", "line 5: to needs one"),
        ("campaign\n----\n", "line 1: an argument is missing"),
    ],
)
def test_invalid_commands_are_rejected(script: str, error: str) -> None:
    with pytest.raises(ValueError, match=error):
        update_output(script)
