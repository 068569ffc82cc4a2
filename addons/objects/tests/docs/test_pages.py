"""The files, snippets and commands of the add-on's manual work as they are printed."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from addons.objects.tests.docs.manual import ADDON, DOCS, PAGES, TUTORIAL
from tests.docs.pages.blocks import compile_first_snippet, has_blocks, tabs_of
from tests.docs.pages.reader import Reader
from tests.support.ports import free_ports

#: Only the test of the runbooks has their machines.
RUNBOOKS = [page for page in PAGES if page.parent == DOCS / "runbooks"]
#: Replacements for the commands that need other machines, or a package index.
MACHINES = """
ssh() { mkdir -p ~/$1; (HOME=~/$1; cd; shift; unset "${!RAFTIFY_@}"; eval "$*"); }
scp() { target=${!#}; cp "${@:1:$#-1}" ~/${target/:/\\/}; }
pip() { mkdir ~/lending/wheels; }
python3() { mkdir -p env/bin; touch env/bin/activate; ln -s /bin/true env/bin/pip; }
"""


def name_of(value: object) -> str:
    return str(value.relative_to(DOCS) if isinstance(value, Path) else value)


WITH_BLOCKS = [page for page in PAGES if has_blocks(page) and page not in TUTORIAL + RUNBOOKS]


@pytest.mark.real
@pytest.mark.timeout(180)
@pytest.mark.parametrize(
    ("page", "tab"), [(page, tab) for page in WITH_BLOCKS for tab in tabs_of(page)], ids=name_of
)
async def test_a_reader_gets_the_shown_output(page: Path, tab: str, tmp_path: Path) -> None:
    async with Reader(tmp_path) as reader:
        await reader.follow(page, tab=tab)


@pytest.mark.real
async def test_the_program_of_the_readme_books_a_seat_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    assert has_blocks(ADDON / "README.md")
    async with Reader(tmp_path) as reader:
        await reader.follow(ADDON / "README.md")


async def move_to_three_machines(reader: Reader, home: Path) -> None:
    """Run the commands of the last part of the tutorial. Each machine is a folder in `home`."""
    raft_port, *web_ports = free_ports(4)
    page = (DOCS / "tutorial/9-three-machines.md").read_text(encoding="utf-8")
    page = page.replace("10.0.0.", "127.0.0.").replace("7171", str(raft_port))
    # The first block is for the variant with Compose, which needs a container engine.
    _, collect, copy, start, check = re.findall(r"(?s)```sh\n(.*?)```", page)
    (home / "lending").symlink_to(reader.folder)
    script = f"HOME='{home}'\n{MACHINES}{collect}{copy}"
    for number, port in enumerate(web_ports, 1):
        commands = start.replace("ME=127.0.0.1", f"ME=127.0.0.{number}")
        script += f"ssh 127.0.0.{number} '{commands.replace('--port 8000', f'--port {port}')}'\n"
    code, stdout, stderr = await reader.run(f"(set -e\n{script}{check})")
    assert code == 0, stdout + stderr
    assert "\nhealthy" in stdout
    for port in web_ports:
        curl = f"curl -fs --retry 60 --retry-delay 1 --retry-connrefused 127.0.0.1:{port}/docs"
        assert (await reader.run(curl))[0] == 0


@pytest.mark.real
@pytest.mark.timeout(600)
async def test_the_tutorial_works_from_an_empty_folder(tmp_path: Path) -> None:
    assert sum(map(has_blocks, TUTORIAL)) > 1
    async with Reader(tmp_path) as reader:
        await reader.follow(*TUTORIAL)
        await move_to_three_machines(reader, tmp_path)


@pytest.mark.parametrize("page", WITH_BLOCKS, ids=name_of)
def test_the_first_snippet_can_be_pasted_into_a_file(page: Path) -> None:
    compile_first_snippet(page)
