"""The built site of the manual in Chromium."""

from __future__ import annotations

import re

import pytest
from playwright.async_api import expect

from tests.docs.pages.blocks import PAGES, blocks_of
from tests.external.operations.browser import open_page
from tests.external.operations.manual import built_site, copy_blocks, url_of

pytestmark = [pytest.mark.release, pytest.mark.real, pytest.mark.timeout(400)]


def commands_of(session: str) -> str:
    """Return the lines of a `console` block that a reader types."""
    typed: list[str] = []
    for line in session.splitlines():
        if typed and typed[-1].endswith("\\"):
            typed.append(line)
        elif line.startswith("$ "):
            typed.append(line.removeprefix("$ "))
    return "\n".join(typed)


async def test_each_button_copies_the_commands_or_the_whole_block() -> None:
    async with open_page() as page:
        for source in PAGES:
            blocks = await copy_blocks(page, source)
            written = blocks_of(source.read_text(encoding="utf-8"))
            commands = [commands_of(block.text) for block in written if block.language == "console"]
            assert [block.copied for block in blocks if block.language == "console"] == commands
            for block in blocks:
                assert block.language == "console" or f"{block.copied}\n" == block.shown, source


async def test_the_api_reference_links_to_the_pages_that_it_names() -> None:
    for path in (built_site() / "api").glob("*.html"):
        assert not re.findall(r"\bdocs/[\w/-]+\.md|:doc:", path.read_text(encoding="utf-8")), path
    async with open_page() as page:
        await page.goto((built_site() / "api/raftify.monitoring.html").as_uri())
        await page.click("article a[href$='operations/monitoring.html']")
        assert page.url == (built_site() / "operations/monitoring.html").as_uri()


@pytest.mark.parametrize(
    ("variable", "text"),
    [
        ("RAFTIFY_SNAPSHOT_ENTRIES", "snapshot_entries"),
        ("RAFTIFY_MAX_CONNECTIONS", "max_connections"),
        ("RAFTIFY_RAFT_CONFIG__ELECTION_TICK", "election_tick"),
        ("RAFTIFY_TLS__CA_CERT", "ca_cert"),
        ("RAFTIFY_SECRET", "secret"),
        ("RAFTIFY_SECRET_FILE", "RAFTIFY_SECRET_FILE"),
        ("RAFTIFY_ADDRESS", "RAFTIFY_ADDRESS"),
    ],
)
async def test_the_search_leads_to_the_description_of_a_variable(variable: str, text: str) -> None:
    async with open_page() as page:
        await page.goto(f"{(built_site() / 'search.html').as_uri()}?q={variable}")
        first = page.locator("ul.search a").first
        await expect(first).to_have_text(variable)
        await first.click()
        target = page.locator(f"#{variable}")
        await expect(target).to_be_in_viewport()
        await expect(target.locator("..")).to_contain_text(text)


async def test_each_page_and_each_sentence_of_a_table_fits_a_phone() -> None:
    # A table of numbers keeps its columns.
    narrow_cells = r"""cells => cells
        .filter(cell => cell.innerText.length > 40)
        .filter(cell => ![...cell.parentNode.cells].some(c => /^[\d.,]+( \S+)?$/.test(c.innerText)))
        .filter(cell => cell.clientWidth < 250 || cell.getBoundingClientRect().right > innerWidth)
        .map(cell => cell.innerText)"""
    async with open_page() as page:
        await page.set_viewport_size({"width": 360, "height": 700})
        for url in (*map(url_of, PAGES), (built_site() / "api/raftify.html").as_uri()):
            await page.goto(url)
            assert await page.locator("article td").evaluate_all(narrow_cells) == [], url
            assert await page.evaluate("document.documentElement.scrollWidth") <= 360, url
