"""The documented names of the old release still exist, and accept the same calls.

test_stable_names.py and tests/lint/test_public_names.py compare the code with lists that each
release extends. The list of this test never changes, and it also has members and parameters.
"""

from __future__ import annotations

import argparse
import fnmatch
from abc import ABC, abstractmethod
from dataclasses import dataclass

import pytest

from tests.compatibility.old_programs import names
from tests.compatibility.old_programs.allowed import COMMAND_EDITS, EDITS, NAMES
from tests.compatibility.old_programs.release import documented_names, write_checkout
from tests.docs import quotations


@pytest.mark.slow
def test_the_differences_are_the_allowed_ones():
    exports, old = documented_names()
    found = names.differences(old, names.describe(exports))
    allowed = {pattern: fnmatch.filter(found, pattern) for pattern in NAMES}
    others = found.difference(*allowed.values())
    assert not others, "\n".join(["no upgrade step:", *sorted(others)])
    assert all(allowed.values()), "an entry of allowed.py is stale"


@pytest.fixture
def check_command_lines(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(quotations, "TOP", tmp_path)
    monkeypatch.setenv("RAFTIFY_ADDRESS", "127.0.0.1:7171")  # the parser does not connect

    def check(pages, edits):
        write_checkout(tmp_path, edits)
        return quotations.check_command_lines(tmp_path.glob(pages), capsys)

    return check


@pytest.mark.slow
def test_the_command_lines_of_all_pages_are_valid(check_command_lines):
    """This includes the runbooks and the `sh` blocks, which test_pages.py does not run."""
    assert len(check_command_lines("docs/**/*.md", EDITS + COMMAND_EDITS)) > 100


@pytest.mark.slow
@pytest.mark.parametrize("edit", COMMAND_EDITS, ids=lambda edit: edit.file)
def test_no_edit_of_a_command_line_is_stale(edit, check_command_lines):
    with pytest.raises(AssertionError, match=edit.file):
        check_command_lines(edit.file, [other for other in COMMAND_EDITS if other is not edit])


def compare(old, new):
    return names.differences(*(dict(names.describe_object("f", each)) for each in (old, new)))


async def coroutine(a, b=0, *, c=0): ...


@pytest.mark.parametrize(
    ("new", "expected"),
    [
        (lambda a, b=1, d=0, *, e=0, c=0: 0, []),
        (lambda a=0, b=0, *, c=0: 0, []),
        (lambda a, b=0, *, d=0: 0, ["f(c): removed"]),
        (lambda a, d=0, b=0, *, c=0: 0, ["f(b): position was 2, is 3"]),
        (lambda a, b, *, c=0, d: 0, ["f(b): now required", "f(d): now required"]),
        (
            lambda a, *, b=0, c=0: 0,
            [
                "f(b): kind was positional or keyword, is keyword-only",
                "f(b): position was 2, is None",
            ],
        ),
        (coroutine, ["f: kind was function, is async function"]),
    ],
)
def test_changes_of_a_function(new, expected):
    assert compare(lambda a, b=0, *, c=0: 0, new) == {*expected}


def test_changes_of_a_class():
    class Old(KeyError, ABC):
        def __init__(self):
            self.code = self._private = 1

        def get(self, key): ...
        def size(self): ...
        @abstractmethod
        def close(self): ...

    class New(LookupError, ABC):
        size = property()

        def close(self): ...
        @abstractmethod
        def sync(self): ...

    assert compare(Old, New) == {
        "f as KeyError: removed",
        "f.code: removed",
        "f.get: removed",
        "f.size: kind was method, is attribute",
        "f.sync in a subclass: now required",
    }


def test_a_renamed_setting():
    @dataclass(kw_only=True)
    class Old:
        tick: float = 0.1

    @dataclass(kw_only=True)
    class New:
        interval: float = 0.1

    assert compare(Old, New) == {"f(tick): removed", "f.tick: removed"}


def test_changes_of_a_command():
    old, new = (argparse.ArgumentParser("cli") for _ in range(2))
    old.add_argument("address")
    old.add_argument("--wait")
    old.add_argument("--yes", action="store_true")
    new.add_argument("renamed")
    new.add_argument("second")
    new.add_argument("--wait", action="store_true")
    new.add_argument("--added")
    assert names.differences(*(dict(names.describe_command(each)) for each in (old, new))) == {
        "cli --yes: removed",
        "cli --wait: kind was option with a value, is flag",
        "cli ARGUMENT2: now required",
    }
