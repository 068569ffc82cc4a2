"""The settings, messages and commands in the documentation agree with the code."""

from __future__ import annotations

import ast
import re
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftify import Config
from raftify.cli.main import make_parser
from tests.support.syntax import tree_of

ROOT = Path(__file__).resolve().parents[2]
PAGES = [
    *(page for page in ROOT.glob("*.md") if page.name != "CHANGELOG.md"),
    *(page for name in ("deploy", "docs", "examples") for page in (ROOT / name).rglob("*.md")),
]
SOURCES = list((ROOT / "raftify").rglob("*.py"))
CONFIGURATION = (ROOT / "docs/reference/configuration.md").read_text()
#: Values for the placeholders whose type the parser checks.
PLACEHOLDERS = {"ADDR": "a:1", "HOST:PORT": "a:1"} | dict.fromkeys(
    ["ID", "INDEX", "N", "SECONDS"], "1"
)


def test_the_example_file_and_variables_give_the_same_settings(tmp_path: Path) -> None:
    file = tmp_path / "raftify.toml"
    file.write_text(re.findall(r"(?s)```toml\n(.*?)```", CONFIGURATION)[0])
    variables = dict(re.findall(r"(?m)^export (\w+)=(.*)", CONFIGURATION))
    assert Config.load(file, environment={}) == Config.load(environment=variables) != Config()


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


def test_the_list_of_messages_quotes_real_messages() -> None:
    page = (ROOT / "docs/operations/troubleshooting.md").read_text()
    items = re.findall(r"(?m)^- (`[^`]+`(?:,\s+`[^`]+`)*):", page)
    assert len(items) == page.count("\n- ")
    quoted = re.findall(r"`([^`]+)`", " ".join(items))
    real = "\n".join(text for path in SOURCES for text in messages(tree_of(path)))
    assert len(quoted) > 20
    assert not [text for text in quoted if text not in real]


def arguments_of(line: str) -> list[str]:
    """Return the words of the first command, with values for variables and placeholders."""
    line = re.sub(r"\$(CLUSTER|all|new)\b", "a:1,b:1,c:1", line)  # these are lists of addresses
    line = re.sub(r"\$\([^()]*\)|\$\{?\w+\}?", "1", line)
    line = re.sub(r"'\{.*\}'", "{}", line)  # JSON is one word
    command = re.split(r"\s(?:[#|&<]|\d?>)|[;)]", line)[0]
    words = re.sub(r"\.\.\.|[]['\"]", "", command).split()
    return [PLACEHOLDERS.get(word, word) for word in words]


def test_the_parser_accepts_each_command_line(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A command inside a sentence can be incomplete."""
    monkeypatch.setenv("RAFTIFY_ADDRESS", "a:1")
    parser, errors, count = make_parser(), [], 0
    for page in PAGES:
        text = page.read_text().replace("\\\n", " ").replace("$CLI ", "raftify-cli ")
        lines = re.findall(r"(?m)^(?![#!])[^`\n]*?\braftify-cli ([a-z-][^`\n]*)$", text)
        for line in lines + re.findall(r"`raftify-cli\s([a-z-][^`]*)`", text):
            count += 1
            try:
                parser.parse_args(arguments_of(line))
            except SystemExit as end:
                error = capsys.readouterr().err.rpartition("error: ")[2]
                if end.code and (line in lines or not re.search("required|expected one", error)):
                    errors.append(f"{page.relative_to(ROOT)}: {line}: {error}")
    assert count > 50
    assert not errors, "".join(errors)


def test_install_commands_use_the_checkout_and_existing_extras() -> None:
    """raftify is not on PyPI yet."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = set(project["optional-dependencies"])
    listed = re.findall(r"(?m)^\| `(\w+)`", (ROOT / "docs/installation.md").read_text())
    assert set(listed) == extras - {"bench", "dev", "docs", "fuzz"}
    for page in PAGES:
        text = page.read_text()
        assert not re.findall(r"pip install ['\"]?raftify.*", text), page
        for names in re.findall(r"(?:\.|raftify-py)\[([a-z,]+)\]", text):
            assert set(names.split(",")) <= extras, page
