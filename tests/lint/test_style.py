"""Limits for the size of files and functions, and other rules of style."""

from __future__ import annotations

import ast
import io
import subprocess
import tokenize
from functools import cache
from pathlib import Path

import pytest

from tests.support.syntax import nodes_of

ROOT = Path(__file__).resolve().parents[2]
PROGRAMS = ("raftify", "examples", "benchmarks")
#: The limits count only lines of code, so that an explanation never makes a file too long.
MAX_FILE_LINES = 550
MAX_FUNCTION_LINES = 50


def sources(*folders: str) -> list[Path]:
    return sorted(
        p for folder in folders for p in (ROOT / folder).rglob("*.py") if "_pb2" not in p.name
    )


def name_of(path: Path) -> str:
    return str(path.relative_to(ROOT))


@cache
def code_lines(path: Path) -> set[int]:
    """Return the numbers of the lines with code: not comments, docstrings or empty lines."""
    text = path.read_text()
    lines: set[int] = set()
    for token in tokenize.generate_tokens(io.StringIO(text).readline):
        if token.type != tokenize.COMMENT and token.string.strip():
            lines.update(range(token.start[0], token.end[0] + 1))
    for node in nodes_of(path):
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant):
            is_docstring = isinstance(node.value.value, str)
            if is_docstring:
                lines.difference_update(lines_of(node))
    return lines


def lines_of(node: ast.stmt) -> range:
    assert node.end_lineno is not None
    return range(node.lineno, node.end_lineno + 1)


def test_only_code_counts_for_the_limits(tmp_path: Path) -> None:
    lines = [
        "def show():",
        '    """A docstring',
        '    with two lines."""',
        "    # A comment.",
        "",
        '    print("""A text',
        '    # that is no comment""")  # a comment after code',
    ]
    (path := tmp_path / "module.py").write_text("\n".join(lines))
    assert code_lines(path) == {1, 6, 7}


def test_files_are_small() -> None:
    lengths = {name_of(path): len(code_lines(path)) for path in sources(*PROGRAMS)}
    assert not {name: length for name, length in lengths.items() if length > MAX_FILE_LINES}


def test_functions_are_small() -> None:
    too_long = []
    for path in sources(*PROGRAMS):
        for node in nodes_of(path):
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
                length = len(code_lines(path).intersection(lines_of(node)))
                if length > MAX_FUNCTION_LINES:
                    too_long.append(f"{name_of(path)}: {node.name} has {length} lines of code")
    assert not too_long


def test_every_module_has_a_docstring() -> None:
    modules = {name_of(path): path.read_text() for path in sources("raftify")}
    assert not [name for name, text in modules.items() if text and not text.startswith('"""')]


def test_there_are_no_todo_comments() -> None:
    marks = ("TO" + "DO", "FIX" + "ME", "XX" + "X")
    texts = {name_of(path): path.read_text() for path in sources("tests", *PROGRAMS)}
    assert not [(name, mark) for name, text in texts.items() for mark in marks if mark in text]


@pytest.mark.real
def test_no_tracked_file_is_large() -> None:
    listed = subprocess.run(
        ["git", "ls-files", "-z"], cwd=ROOT, capture_output=True, check=False, text=True
    )
    if listed.returncode != 0:
        pytest.skip("not a git checkout")
    for name in filter(None, listed.stdout.split("\0")):
        path = ROOT / name
        if path.is_file():
            assert path.stat().st_size < 1 << 20, f"{name} is too large"
