"""The settings, messages and commands in the documentation agree with the code."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path

import pytest

from raftify import Config
from scripts.docs_site.pages import Pages
from scripts.generate import reference
from tests.docs.pages.blocks import section_of
from tests.docs.quotations import check_command_lines, check_messages

pytestmark = pytest.mark.slow


ROOT = Path(__file__).resolve().parents[2]
PAGES = [
    *(page for page in ROOT.glob("*.md") if page.name != "CHANGELOG.md"),
    *(page for name in ("deploy", "docs", "examples") for page in (ROOT / name).rglob("*.md")),
]
CONFIGURATION = (ROOT / "docs/reference/configuration.md").read_text()


def test_the_generated_parts_are_current() -> None:
    pages = reference.pages()
    assert {"api.md", "cli.md", "configuration.md", "monitoring.md"} <= {p.name for p in pages}
    old = [page.name for page, text in pages.items() if text != page.read_text(encoding="utf-8")]
    assert not old, "run `make generate`"


def test_only_the_text_between_two_markers_is_replaced() -> None:
    page = reference.fill("before\n<!-- generated: metrics -->\nstale\n<!-- end -->\nafter\n")
    assert re.fullmatch(r"(?s)before\n<!--.*`raftify_term`.*<!-- end -->\nafter\n", page)
    assert "stale" not in page
    with pytest.raises(ValueError, match="'metrics' lacks"):
        reference.fill(
            "<!-- generated: metrics -->\ntext\n<!-- generated: alerts -->\n<!-- end -->"
        )


def test_the_site_has_each_linked_file_and_all_files_of_memstore(tmp_path: Path) -> None:
    assert Pages(ROOT, tmp_path).write() == []
    folder = tmp_path / "repository/examples/memstore"
    page = (folder / "index.md").read_text(encoding="utf-8")
    for file in (ROOT / "examples/memstore").iterdir():
        if file.suffix in (".py", ".sh"):
            assert f"]({file.name}.md)" in page
            assert (folder / f"{file.name}.md").is_file()


def test_the_example_file_and_variables_give_the_same_settings(tmp_path: Path) -> None:
    file = tmp_path / "raftify.toml"
    file.write_text(re.findall(r"(?s)```toml\n(.*?)```", CONFIGURATION)[0])
    variables = dict(re.findall(r"(?m)^export (\w+)=(.*)", CONFIGURATION))
    assert Config.load(file, environment={}) == Config.load(environment=variables) != Config()


def test_the_list_of_messages_quotes_real_messages() -> None:
    page = (ROOT / "docs/operations/troubleshooting.md").read_text()
    assert len(check_messages(page)) > 20


def test_each_page_and_section_that_the_package_names_exists() -> None:
    """Error messages and help texts name them, and no build of the site checks these."""
    sources = "".join(path.read_text() for path in (ROOT / "raftify").rglob("*.py"))
    sources = re.sub(r'"\s+f?"', "", sources)  # joins the lines of a message
    links = re.findall(r"(?:'([^'\n]+)' in )?(docs/[\w/-]+\.md)(?:#([\w-]+))?", sources)
    assert len(links) > 30
    for title, page, anchor in links:
        titles = re.findall(r"(?m)^#+ (.*)", (ROOT / page).read_text())
        anchors = [re.sub(r"[^\w -]", "", each).lower().replace(" ", "-") for each in titles]
        assert title in ("", *titles), page
        assert anchor in ("", *anchors), page


def test_the_parser_accepts_each_command_line(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RAFTIFY_ADDRESS", "a:1")
    assert len(check_command_lines(PAGES, capsys)) > 50


def test_install_commands_use_the_checkout_and_existing_extras() -> None:
    """raftify is not on PyPI yet."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = set(project["optional-dependencies"])
    listed = re.findall(r"(?m)^\| `(\w+)`", section_of(ROOT / "docs/guide/tutorial.md", "Extras"))
    assert set(listed) == extras - {"bench", "dev", "docs", "fuzz"}
    for page in PAGES:
        text = page.read_text()
        assert not re.findall(r"pip install ['\"]?raftify.*", text), page
        for names in re.findall(r"(?:\.|raftify-py)\[([a-z,]+)\]", text):
            assert set(names.split(",")) <= extras, page
