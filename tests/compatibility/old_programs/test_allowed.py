"""The archive is unchanged, and CHANGELOG.md has the upgrade step of each allowed difference."""

from __future__ import annotations

import hashlib

import pytest

from examples.support.children import TOP
from tests.compatibility.old_programs.allowed import COMMAND_EDITS, EDITS, NAMES, Edit
from tests.compatibility.old_programs.release import ARCHIVE, SHA256, VERSION, write_checkout


def missing_steps(steps, changelog):
    """Return the steps that are not in a section above that of the old release."""
    newer, heading, _ = changelog.partition(f"\n## {VERSION}")
    assert heading
    text = " ".join(newer.partition("\n## ")[2].split())
    return [step for step in steps if not step.strip() or " ".join(step.split()) not in text]


def test_the_archive_is_unchanged():
    assert hashlib.sha256(ARCHIVE.read_bytes()).hexdigest() == SHA256


def test_the_changelog_has_each_step():
    steps = [*NAMES.values(), *(edit.step for edit in EDITS + COMMAND_EDITS)]
    assert not missing_steps(steps, (TOP / "CHANGELOG.md").read_text(encoding="utf-8"))


def test_only_a_newer_section_of_the_changelog_counts():
    changelog = f"# Changelog\n\n## 9.0.0\n\n- Pass `b`\n  instead.\n\n## {VERSION}\n\n- Old.\n"
    steps = ["Pass `b` instead.", "Old.", "Changelog", "Pass `c`", ""]
    assert missing_steps(steps, changelog) == steps[1:]


@pytest.mark.slow
def test_each_edit_changes_one_place(tmp_path):
    write_checkout(tmp_path, EDITS + COMMAND_EDITS)
    assert all(edit.new != edit.old for edit in EDITS + COMMAND_EDITS)


@pytest.mark.parametrize("text", ["b", "a a"])
def test_an_edit_without_exactly_one_place_fails(text):
    with pytest.raises(AssertionError, match="instead of once"):
        Edit("page.md", old="a", new="c", step="").apply(text)
