"""The files, snippets and commands of the manual work as they are printed."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.docs.pages.blocks import PAGES, has_blocks
from tests.docs.pages.reader import Reader
from tests.support.pages import DOCS

pytestmark = pytest.mark.slow


def name_of(page: Path) -> str:
    return str(page.relative_to(DOCS))


WITH_BLOCKS = [page for page in PAGES if has_blocks(page)]


@pytest.mark.real
@pytest.mark.timeout(180)
@pytest.mark.parametrize("page", WITH_BLOCKS, ids=name_of)
async def test_a_reader_gets_the_shown_output(page: Path, tmp_path: Path) -> None:
    async with Reader(tmp_path) as reader:
        await reader.follow(page)


@pytest.mark.real
@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("```python\nprint(1)\n```\n", "has printed"),
        ("```python\nprint(1)\n```\n\n```text\n2\n```\n", "has printed"),
        ("```python\nmissing\n```\n", "NameError"),
        ("```console\n$ echo 1\n2\n```\n", "has exited with 0"),
        ("```console\n$ false\n```\n", "has exited with 1"),
        ("<!-- fails -->\n```console\n$ true\n```\n", "has exited with 0"),
    ],
)
async def test_a_wrong_page_fails(text: str, problem: str, tmp_path: Path) -> None:
    (page := tmp_path / "page.md").write_text(text, encoding="utf-8")
    async with Reader(tmp_path) as reader:
        with pytest.raises((AssertionError, pytest.fail.Exception), match=problem):
            await reader.follow(page)


@pytest.mark.real
async def test_a_reader_skips_only_the_runbooks(tmp_path: Path) -> None:
    fails = "```console\n$ false\n```\n"
    runbook = f"## Runbook: A\n```sh\n# a comment\n```\n{fails}### Its part\n{fails}"
    (page := tmp_path / "page.md").write_text(f"{runbook}## B\n{fails}", encoding="utf-8")
    async with Reader(tmp_path) as reader:
        with pytest.raises(AssertionError, match=r"page\.md:14: `false`"):
            await reader.follow(page)
