"""The built site of the manual in Chromium."""

from __future__ import annotations

import re
from dataclasses import fields

import pytest
from playwright.async_api import expect

from raftify import Config, RaftConfig, TlsConfig
from tests.docs.pages.blocks import PAGES, blocks_of
from tests.external.operations.browser import open_page
from tests.external.operations.manual import built_site, copy_blocks, url_of
from tests.lint.public_names import PUBLIC
from tests.support.pages import DOCS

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
        target = page.locator(":target")
        await expect(target).to_be_in_viewport()
        await expect(target).to_contain_text(text)


@pytest.mark.parametrize(
    ("query", "name", "text"),
    [
        ("keep-state", "raftify-cli keep-state", "Replace the states"),
        ("raftify-cli status", "raftify-cli status", "Show whether"),
        ("status --wait", "raftify-cli status --wait", "--wait SECONDS"),
        ("election_tick", "raft_config.election_tick", "starts an election"),
        ("Raft.open", "raftify.Raft.open", "data_dir"),
        ("raft.propose()", "raftify.Raft.propose", "async"),
        ("blocking.Raft.open", "raftify.blocking.Raft.open", "data_dir"),
        ("admin.campaign", "raftify.api.NodeAdmin.campaign", "campaign"),
    ],
)
async def test_the_first_hit_leads_to_the_name(query: str, name: str, text: str) -> None:
    async with open_page() as page:
        await page.goto(f"{(built_site() / 'search.html').as_uri()}?q={query}")
        first = page.locator("ul.search a").first
        await expect(first).to_have_text(name)
        await first.click()
        await expect(page.locator(":target")).to_be_in_viewport()
        await expect(page.locator(":target")).to_contain_text(text)


async def test_each_name_is_the_first_hit_of_its_search() -> None:
    # The search shows its first hit at once, and the others with a timer.
    first_hits = """queries => (window.setTimeout = () => {}, queries.map(query => {
        Search.output.replaceChildren();
        Search.query(query);
        return Search.output.querySelector("a")?.textContent ?? "";
    }))"""
    cli = (DOCS / "reference/cli.md").read_text(encoding="utf-8").partition("\n## Commands")[2]
    commands = re.findall(r"(?m)^### (.*)", cli)
    names = {*commands, *re.findall(r"(?m)^- `(--[\w-]+)", cli)}
    names |= {f"raftify-cli {command}" for command in commands}
    names |= {field.name for kind in (Config, RaftConfig, TlsConfig) for field in fields(kind)}
    expected = {name: name for name in names.union(*PUBLIC.values())}
    expected |= {f"{module}.{name}": name for module in PUBLIC for name in PUBLIC[module]}
    async with open_page() as page:
        await page.goto(f"{(built_site() / 'search.html').as_uri()}?q=keep-state")
        await expect(page.locator(".search-summary")).to_contain_text("Search finished")
        hits = dict(zip(expected, await page.evaluate(first_hits, [*expected]), strict=True))
    wrong = {q: hit for q, hit in hits.items() if not re.search(rf"(^|[ .]){expected[q]}$", hit)}
    assert wrong == {}


async def test_the_page_of_memstore_links_to_its_files() -> None:
    async with open_page() as page:
        for file in (DOCS.parent / "examples/memstore").glob("*.py"):
            await page.goto((built_site() / "repository/examples/memstore/index.html").as_uri())
            await page.get_by_role("link", name=file.name, exact=True).first.click()
            await expect(page.locator("h1")).to_contain_text(f"examples/memstore/{file.name}")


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
