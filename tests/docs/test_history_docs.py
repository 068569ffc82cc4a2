"""Runs the code examples of docs/guides/state-machines/linearizability.md in order."""

from __future__ import annotations

import ast
import inspect
import re
from pathlib import Path

import pytest

PAGE = Path(__file__).resolve().parents[2] / "docs/guides/state-machines/linearizability.md"


async def test_examples_run_and_print_the_documented_output(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    text = PAGE.read_text(encoding="utf-8")
    snippets = re.findall(r"^```python\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)
    assert len(snippets) == 7
    namespace: dict[str, object] = {}
    for snippet in snippets:
        padding = "\n" * text[: text.index(snippet)].count("\n")
        flags = ast.PyCF_ALLOW_TOP_LEVEL_AWAIT
        result = eval(
            compile(padding + snippet, PAGE.name, "exec", flags=flags, dont_inherit=True), namespace
        )
        if inspect.isawaitable(result):
            await result
    assert (tmp_path / "stale-read.html").is_file()
    output = re.sub(r"\d+\.\d{6}", "t", capsys.readouterr().out)
    documented = re.search(r"^    not linearizable.*?^(?=\S)", text, re.MULTILINE | re.DOTALL)
    assert documented is not None
    expected = re.sub(r"\d+\.\d{6}", "t", inspect.cleandoc(documented[0])).strip()
    assert output.startswith(expected)
