"""The folders of the tests stay small and independent of each other."""

from __future__ import annotations

import re
from collections import Counter
from pathlib import Path

from examples.support.children import TOP

FILES = sorted(path.relative_to(TOP) for path in (TOP / "tests").rglob("*.py"))
SUPPORT = Path("tests/support")
MAX_FILES = 25
IMPORT = re.compile(
    r"^ *(?:from (tests[\w.]*) import \(?\s*(\w+)|import (tests[\w.]*))", re.MULTILINE
)


def imported_modules(file: Path) -> list[Path]:
    """Return the modules of the tests that `file` imports, as paths without a suffix."""
    modules = []
    for source, name, module in IMPORT.findall((TOP / file).read_text()):
        path = Path((source or module).replace(".", "/"))
        modules.append(path / name if (TOP / path).is_dir() else path)
    return modules


def may_import(file: Path, module: Path) -> bool:
    if module.name.startswith("test_"):
        return False
    is_below = module.is_relative_to(file.parent)
    return is_below or module.parent in file.parents or module.is_relative_to(SUPPORT)


def test_helpers_come_from_support_or_from_the_own_folder_and_its_parents() -> None:
    """Otherwise a change of one folder's helpers would break the tests of another subject."""
    wrong = [
        f"{file} imports {module}"
        for file in FILES
        for module in imported_modules(file)
        if not may_import(file, module)
    ]
    assert not wrong, "move the shared helper to a common parent folder or to tests/support"


def test_no_folder_has_too_many_files() -> None:
    """A reader must find the tests of a subject in one listing."""
    counts = Counter(str(file.parent) for file in FILES)
    assert {folder: count for folder, count in counts.items() if count > MAX_FILES} == {}
