"""Checks that the messages, commands and names that a page quotes exist.

A check returns the quotations that it has found, so that a test notices if a page changes its form.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest

from examples.support.children import TOP
from raftify.cli.main import make_parser
from tests.support.syntax import tree_of

PACKAGE = TOP / "raftify"
#: Values for the placeholders whose type the parser checks.
PLACEHOLDERS = {"ADDR": "a:1", "HOST:PORT": "a:1"} | dict.fromkeys(
    ["ID", "INDEX", "MEMBER", "N", "SECONDS"], "1"
)
CODE = re.compile(r"`([^`\n]+)`")
#: A generated part has the syntax of each command, which is no command line.
GENERATED = re.compile(r"(?s)<!-- generated: .*?<!-- end -->")
PATH = re.compile(r"[a-z_/]+(\.py|/)")
NAME = re.compile(r"(?:[A-Za-z_]\w*\.)*([A-Za-z_]\w*)")


def messages(node: ast.AST) -> Iterator[str]:
    """Yield all strings except docstrings, with … for each inserted value."""
    if isinstance(node, ast.JoinedStr):
        inserted = {"{IN_TIME}": "within … s"}
        yield "".join(
            str(v.value) if isinstance(v, ast.Constant) else inserted.get(ast.unparse(v), "…")
            for v in node.values
        )
    elif isinstance(node, ast.Constant) and isinstance(node.value, str):
        yield re.sub(r"%[.\d]*[dfrs]", "…", node.value)
    elif not (isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)):
        for child in ast.iter_child_nodes(node):
            yield from messages(child)


def check_messages(text: str) -> list[str]:
    """Check that each item of the lists in `text` begins with messages of raftify."""
    items = re.findall(r"(?m)^- (`[^`]+`(?:,\s+`[^`]+`)*):", text)
    assert len(items) == text.count("\n- ")
    quoted = re.findall(r"`([^`]+)`", " ".join(items))
    sources = PACKAGE.rglob("*.py")
    real = "\n".join(message for path in sources for message in messages(tree_of(path)))
    unknown = [message for message in quoted if message not in real]
    assert not unknown, unknown
    return quoted


def arguments_of(line: str) -> list[str]:
    """Return the words of the first command, with values for variables and placeholders."""
    line = re.sub(r"\$(CLUSTER|all|new)\b", "a:1,b:1,c:1", line)  # these are lists of addresses
    line = re.sub(r"\$\([^()]*\)|\$\{?\w+\}?", "1", line)
    line = re.sub(r"'\{.*\}'", "{}", line)  # JSON is one word
    command = re.split(r"\s(?:[#|&<]|\d?>)|[;)]", line)[0]
    words = re.sub(r"\.\.\.|[]['\"]", "", command).split()
    return [PLACEHOLDERS.get(word, word) for word in words]


def check_command_lines(pages: Iterable[Path], capsys: pytest.CaptureFixture[str]) -> list[str]:
    """Check that `raftify-cli` accepts each line. A command inside a sentence can be incomplete."""
    parser, errors, checked = make_parser(), [], []
    for page in pages:
        text = (
            GENERATED.sub("", page.read_text())
            .replace("\\\n", " ")
            .replace("$CLI ", "raftify-cli ")
        )
        lines = re.findall(r"(?m)^(?![#!])[^`\n]*?\braftify-cli ([a-z-][^`\n]*)$", text)
        for line in lines + re.findall(r"`raftify-cli\s([a-z-][^`]*)`", text):
            checked.append(line)
            try:
                parser.parse_args(arguments_of(line))
            except SystemExit as end:
                error = capsys.readouterr().err.rpartition("error: ")[2]
                if end.code and (line in lines or not re.search("required|expected one", error)):
                    errors.append(f"{page.relative_to(TOP)}: {line}: {error}")
    assert not errors, "".join(errors)
    return checked


def check_names(page: Path) -> tuple[list[str], list[str]]:
    """Check the paths and the names of a page on the architecture. Return both.

    A path is relative to the package, or to the checkout if it begins with `raftify/`.
    """
    terms = CODE.findall(page.read_text(encoding="utf-8"))
    paths = [term for term in terms if PATH.fullmatch(term)]
    missing = [path for path in paths if not (PACKAGE / path.removeprefix("raftify/")).exists()]
    assert not missing, missing
    words = {
        word for path in PACKAGE.rglob("*.py") for word in re.findall(r"\w+", path.read_text())
    }
    names = [match[1] for term in terms if (match := NAME.fullmatch(term))]
    assert not set(names) - words, set(names) - words
    return paths, names
