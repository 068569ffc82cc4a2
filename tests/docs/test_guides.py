"""All Python snippets in docs/ can be executed, page by page and in order.

The first and the last snippet of docs/tutorials/state-machines.md are executed before each page.
They define a state machine, and `start`, which starts a node on an in-memory network. Snippets
after a line `<!-- shape -->` are not executed, but must be valid Python.

A `text` block directly after a snippet is its output. In it, `...` stands for any text.
"""

from __future__ import annotations

import asyncio
import doctest
import inspect
import re
from contextlib import AsyncExitStack
from pathlib import Path
from types import CodeType
from typing import Any

import pytest

from examples.support.children import TOP
from raftify import Cluster, Raft
from raftify.errors import RaftifyError
from tests.support.coordination import COORDINATION_PAGES, single_node
from tests.support.pages import DOCS, snippets
from tests.support.quick_start import quick_start  # noqa: F401 - a fixture

#: Pages with their own tests.
TESTED_ELSEWHERE = {
    "simulation.md",
    "security.md",
    "linearizability.md",
    "chaos.md",
    "backup.md",
    "data.md",
    "blocking.md",
    "bugs.md",  # Sentry and OpenTelemetry would change the process of the tests
    "storage.md",
    "testing.md",
}
MAX_SHAPES = 2
#: Pages in docs/objects that show all output of their snippets.
WITH_OUTPUT = {"indexes.md", "locks.md", "versions.md", "workers.md"}
OUTPUT = re.compile(r"^```\n\n```text\n(.*?)^```$", re.MULTILINE | re.DOTALL)


GUIDES = [p for p in sorted(DOCS.rglob("*.md")) if p.name not in TESTED_ELSEWHERE and snippets(p)]


async def run(code: CodeType, namespace: dict[str, Any]) -> None:
    running = eval(code, namespace)
    if inspect.isawaitable(running):
        await running


@pytest.mark.real
@pytest.mark.timeout(180)
@pytest.mark.parametrize("page", GUIDES, ids=lambda page: str(page.relative_to(DOCS)))
async def test_the_snippets_run_in_order(
    page: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    first = snippets(DOCS / "tutorials/state-machines.md")[::3]
    own = snippets(page)
    namespace: dict[str, Any] = {"__name__": "guide"}
    async with AsyncExitStack() as stack:
        stack.push_async_callback(stop_nodes, namespace)
        if page.parent.name == "coordination" and page.name in COORDINATION_PAGES:
            cluster = Cluster(lambda: single_node(tmp_path / "service"))
            namespace["cluster"], first = await stack.enter_async_context(cluster), []
        for is_shape, code in own if page.name == "tutorial.md" else [*first, *own]:
            if not is_shape:
                await run(code, namespace)
    assert sum(is_shape for is_shape, _ in own) <= MAX_SHAPES
    assert page.name != "fault-runs.md" or "seed 1: ok" in capsys.readouterr().out
    if page.parent.name == "objects" and page.name in WITH_OUTPUT:
        check_output(page, capsys.readouterr().out)


def check_output(page: Path, printed: str) -> None:
    shown = "".join(OUTPUT.findall(page.read_text(encoding="utf-8")))
    flags = doctest.ELLIPSIS | doctest.NORMALIZE_WHITESPACE
    checker = doctest.OutputChecker()
    assert checker.check_output(shown, printed, flags), checker.output_difference(
        doctest.Example("", shown), printed, flags | doctest.REPORT_NDIFF
    )


async def stop_nodes(namespace: dict[str, Any]) -> None:
    """Stop all nodes that are still running."""
    nodes = [value for value in namespace.values() if isinstance(value, Raft)]
    nodes += namespace.get("running", [])
    await asyncio.gather(*(node.quit() for node in nodes))
    tasks = namespace.get("tasks", [])
    for outcome in await asyncio.gather(*tasks, return_exceptions=True):
        assert outcome is None or isinstance(outcome, RaftifyError), outcome


@pytest.mark.parametrize(
    "page", [TOP / "README.md", *sorted(DOCS.rglob("*.md"))], ids=lambda p: str(p.relative_to(TOP))
)
def test_links_are_valid(page: Path) -> None:
    text = page.read_text(encoding="utf-8")
    for target in re.findall(r"\]\(((?!https?:)[^)#]+)(?:#[^)]*)?\)", text):
        assert (page.parent / target).exists(), target


def test_the_index_contains_all_pages() -> None:
    """The decision records have their own index."""
    index = (DOCS / "README.md").read_text(encoding="utf-8")
    linked = {DOCS / target for target in re.findall(r"\]\(([a-z/-]+\.md)\)", index)}
    pages = {page for page in DOCS.rglob("*.md") if page.parent.name != "decisions"}
    assert pages - {DOCS / "README.md"} <= linked
