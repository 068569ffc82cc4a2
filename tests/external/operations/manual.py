"""Builds the site of the manual, and copies its code blocks in Chromium as a reader does."""

from __future__ import annotations

import subprocess
import sys
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from playwright.async_api import Page

from tests.external.operations.machines import ROOT

_DESCRIBE = """pre => ({
    language: pre.closest("[class^=highlight-]").classList[0].replace("highlight-", ""),
    headings: [...document.querySelectorAll("article section")]
        .filter(section => section.contains(pre))
        .map(section => section.querySelector("h1, h2, h3, h4").firstChild.textContent),
    shown: pre.textContent,
    output: [...pre.querySelectorAll(".go")].map(line => line.textContent).join(""),
})"""


@dataclass(frozen=True)
class CopiedBlock:
    """A code block: all its text, the lines of its output, and what its button has copied.

    `headings` has the titles of the sections around it, each up to its first markup.
    """

    language: str
    headings: list[str]
    shown: str
    output: str
    copied: str


@cache
def built_site() -> Path:
    """Build the site once for each run of the tests. Return its folder."""
    subprocess.run([sys.executable, "-m", "scripts.docs_site"], cwd=ROOT, check=True)
    return ROOT / "build/site"


def url_of(source: Path) -> str:
    """Return the URL of the page that the site has for a Markdown file in docs/."""
    path = source.relative_to(ROOT / "docs").with_suffix(".html")
    return (built_site() / str(path).replace("README", "index")).as_uri()


async def copy_blocks(page: Page, source: Path) -> list[CopiedBlock]:
    """Press the button of each block of a page, and read the clipboard."""
    await page.context.grant_permissions(["clipboard-read", "clipboard-write"])
    await page.goto(url_of(source))
    blocks = []
    for block in await page.locator("div.highlight").all():
        await page.evaluate("navigator.clipboard.writeText('')")
        await block.locator("button.copybtn").press("Enter")
        copied = await page.evaluate("navigator.clipboard.readText()")
        blocks.append(CopiedBlock(copied=copied, **await block.locator("pre").evaluate(_DESCRIBE)))
    return blocks
