"""With the current raftify, the pages and the examples of the old release have their outputs."""

from __future__ import annotations

import shutil
from importlib.util import find_spec

import pytest

from tests.compatibility.old_programs.allowed import EDITS, Edit
from tests.compatibility.old_programs.release import FILES, RUNS, write_checkout
from tests.docs.pages.blocks import blocks_of
from tests.docs.pages.reader import Reader

pytestmark = [pytest.mark.real, pytest.mark.timeout(300)]

#: The runbooks need machines, so test_names.py only parses their commands.
PAGES = [
    *(
        name
        for name, content in FILES.items()
        if name.startswith("docs/") and "/runbooks/" not in name and blocks_of(content.decode())
    ),
    *sorted(f"runs/{page.name}" for page in RUNS.glob("*.md")),
]
#: CI leaves these to the release check, because together they take minutes.
EXPENSIVE = {
    "docs/explanation/performance.md",
    "docs/operations/backup.md",
    "docs/operations/monitoring.md",
    "docs/operations/security.md",
    "docs/programs/fastapi.md",
    "docs/programs/other-languages.md",
    "docs/reference/errors.md",
    "docs/state-machines/bugs.md",
    "docs/state-machines/calls.md",
    "docs/state-machines/checks.md",
    "docs/state-machines/entries.md",
    "docs/state-machines/extending.md",
    "docs/state-machines/lost-disk.md",
    "docs/state-machines/recipes.md",
    "docs/state-machines/sqlalchemy.md",
    "docs/state-machines/testing.md",
    "docs/state-machines/time.md",
    "runs/cluster-scripts.md",
    "runs/demo.md",
    "runs/readme-further.md",
    "runs/rocksdb.md",
    "runs/sqlite-counters.md",
}


async def follow(page, edits, directory):
    checkout = directory / "checkout"
    write_checkout(checkout, edits)
    text = (checkout / page).read_text(encoding="utf-8")
    if ("$ curl" in text or "test-cluster.sh" in text) and not shutil.which("curl"):
        pytest.skip("needs curl")
    if page == "runs/rocksdb.md" and not find_spec("rocksdict"):
        pytest.skip("needs rocksdict")
    async with Reader(directory, checkout) as reader:
        (reader.folder / "examples").symlink_to(checkout / "examples")
        await reader.follow(checkout / page)


def with_tier(page):
    return pytest.param(page, marks=pytest.mark.release if page in EXPENSIVE else pytest.mark.slow)


@pytest.mark.parametrize("page", [*map(with_tier, PAGES)])
async def test_a_reader_gets_the_shown_output(page, tmp_path):
    await follow(page, EDITS, tmp_path)


@pytest.mark.release
@pytest.mark.parametrize("edit", EDITS, ids=lambda edit: edit.file)
async def test_no_edit_is_stale(edit, tmp_path):
    """Each edit costs one more run of its page."""
    page = edit.page or edit.file
    assert page in PAGES
    with pytest.raises((AssertionError, pytest.fail.Exception)):
        await follow(page, [other for other in EDITS if other is not edit], tmp_path)


def test_the_lists_name_pages_that_run():
    assert EXPENSIVE | {edit.page or edit.file for edit in EDITS} <= {*PAGES}


@pytest.mark.slow
async def test_the_reader_uses_the_edited_examples_of_the_archive(tmp_path):
    old = "from __future__ import annotations\n"
    edit = Edit("examples/memstore/store.py", old, f"{old}print('edited')\n", step="")
    write_checkout(tmp_path / "checkout", [edit])
    (page := tmp_path / "page.md").write_text(
        "```python\nimport examples.memstore.store, store\n```\n\n```text\nedited\nedited\n```\n\n"
        "```console\n$ python -c 'import examples.memstore.store'\nedited\n```\n"
    )
    async with Reader(tmp_path, tmp_path / "checkout") as reader:
        await reader.follow(page)
