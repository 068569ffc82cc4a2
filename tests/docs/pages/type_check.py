"""Checks a user's program and the code of pages with `mypy --strict`."""

from __future__ import annotations

import asyncio
import re
import sys
from pathlib import Path

from examples.support.children import TOP
from tests.docs.pages.blocks import blocks_of, tabs_of

#: Users do not have the checkout's settings. `make lint` checks raftify itself. The skipped
#: packages take a third of the time, and the documented code uses none of their types.
SETTINGS = """
[mypy]
follow_imports = silent
[mypy-aiohttp.*,cryptography.*,opentelemetry.*,rich.*]
follow_imports = skip
# The guide for containers imports this module of the tutorial.
[mypy-store]
ignore_missing_imports = true
# The reader of the page on other languages generates these modules.
[mypy-raft_service_pb2,raft_service_pb2_grpc]
ignore_missing_imports = true
"""


def write_package(package: Path, pages: list[Path], tab: str) -> None:
    """Write the last form of each Python file of the pages, and a module with their snippets."""
    files: dict[str, str] = {}
    snippets = ""
    for page in pages:
        for block in blocks_of(page.read_text(encoding="utf-8"), tab=tab):
            if block.is_snippet:
                snippets += block.text
            elif block.file.endswith(".py"):
                earlier = files[block.file] if block.continues else ""
                files[block.file] = earlier + block.text
    # Later snippets of a page can use `await` outside of a function.
    files["snippets.py"] = '# mypy: disable-error-code="top-level-await"\n' + snippets
    # Several pages have files of the same name, so these import each other through their package.
    modules = "|".join(name.removesuffix(".py").replace("/", r"\.") for name in files)
    for name, text in (files | {"__init__.py": ""}).items():
        code = re.sub(rf"\bfrom ({modules}) import", rf"from {package.name}.\1 import", text)
        code = re.sub(rf"(?m)^import ({modules})$", rf"from {package.name} import \1", code)
        (package / name).parent.mkdir(parents=True, exist_ok=True)
        (package / name).write_text(code, encoding="utf-8")


async def check_types(
    program: Path, groups: list[list[Path]], tmp_path: Path, *, cache: str
) -> None:
    """Check `program`, and each group of pages that continue each other.

    One run of mypy checks all files, because most of its time is spent on raftify itself. `cache`
    names its folder in .mypy_cache.
    """
    files = [program]
    for pages in groups:
        for tab in tabs_of(pages[0]):
            name = re.sub(r"\W", "_", f"{pages[0].relative_to(TOP)}_{tab}")
            files.append(tmp_path / name)
            write_package(files[-1], pages, tab)
    assert len(files) > 10
    (settings := tmp_path / "mypy.ini").write_text(SETTINGS, encoding="utf-8")
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "mypy", "--strict", "--config-file", str(settings)),
        *("--cache-dir", str(TOP / ".mypy_cache" / cache)),
        *map(str, files),
        cwd=TOP,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    found, _ = await process.communicate()
    assert process.returncode == 0, found.decode()
