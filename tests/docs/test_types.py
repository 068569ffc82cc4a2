"""Check a user's program, and the code in the README and in docs/, with `mypy --strict`."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path
from textwrap import indent

import pytest

from examples.support.children import TOP
from tests.support.coordination import COORDINATION_PAGES
from tests.support.pages import DOCS, SNIPPET

#: Pages whose code does not continue the first and the last snippet of tutorial.md.
INDEPENDENT = {
    "README.md",
    "core.md",
    "tutorial.md",
    "linearizability.md",
    "simulation.md",
}
#: Names that a page uses without a definition.
DEFINITIONS = {"security.md": "Store, ME, CLUSTER = HashStore, 'a:1', ['a:1']\n"}
COORDINATION_DEFINITIONS = "import raftify\ncluster: raftify.Cluster\n"
#: Pages with incomplete code: for developers of raftify, or with a class that they do not show.
NOT_CHECKED = {"storage.md", "backup.md"}
#: Users do not have the checkout's settings. `make lint` checks raftify itself. The skipped
#: packages take a third of the time, and the documented code uses none of their types.
SETTINGS = """
[mypy]
follow_imports = silent
[mypy-aiohttp.*,cryptography.*,hypothesis.*,opentelemetry.*,rich.*]
follow_imports = skip
"""


def snippets(page: Path) -> list[str]:
    """Return the page's Python snippets, except those that only show the structure of a class."""
    found = SNIPPET.findall(page.read_text(encoding="utf-8"))
    return [code for is_shape, code in found if not is_shape]


def program(page: Path) -> str:
    """Return a module whose main function contains the page's code."""
    first = (
        [] if page.name in INDEPENDENT else snippets(TOP / "docs/tutorials/state-machines.md")[::3]
    )
    if page.name == "testing.md":
        first = snippets(DOCS / "guides/programs/web-services.md")
    definitions = DEFINITIONS.get(page.name, "")
    if page.parent.name == "coordination" and page.name in COORDINATION_PAGES:
        definitions = COORDINATION_DEFINITIONS
    body = "\n".join([*first, definitions, *snippets(page)])
    return "async def main() -> None:\n" + indent(body, "    ")


@pytest.mark.real
@pytest.mark.timeout(300)
async def test_programs_and_documented_code_have_correct_types(tmp_path: Path) -> None:
    """One run of mypy checks all files, because most of its time is spent on raftify itself."""
    pages = [TOP / "README.md", *sorted((TOP / "docs").rglob("*.md"))]
    files = [Path(__file__).with_name(name) for name in ("user_program.py", "user_class.py")]
    for page in pages:
        if snippets(page) and page.name not in NOT_CHECKED:
            stem = page.parent.name + "_" + page.stem.replace("-", "_")
            files.append(tmp_path / f"{stem}.py")
            files[-1].write_text(program(page), encoding="utf-8")
    assert len(files) > 10
    (settings := tmp_path / "mypy.ini").write_text(SETTINGS, encoding="utf-8")
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "mypy", "--strict", "--config-file", str(settings)),
        *("--cache-dir", str(TOP / ".mypy_cache" / "users")),
        *map(str, files),
        cwd=TOP,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    found, _ = await process.communicate()
    assert process.returncode == 0, found.decode()
