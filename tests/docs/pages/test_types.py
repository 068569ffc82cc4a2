"""Check a user's program, and the code in the README and in docs/, with `mypy --strict`."""

from __future__ import annotations

import asyncio
import re
import sys
from pathlib import Path

import pytest

from examples.support.children import TOP
from tests.docs.pages.blocks import PAGES, blocks_of

pytestmark = pytest.mark.slow


#: Users do not have the checkout's settings. `make lint` checks raftify itself. The skipped
#: packages take much time, and the documented code uses none of their types.
SETTINGS = """
[mypy]
follow_imports = silent
[mypy-cryptography.*,opentelemetry.*,rich.*]
follow_imports = skip
# Several pages import this module of the examples.
[mypy-store]
ignore_missing_imports = true
# The reader of the page on other languages generates these modules.
[mypy-raft_service_pb2,raft_service_pb2_grpc]
ignore_missing_imports = true
"""


def write_package(package: Path, page: Path) -> None:
    """Write the last form of each Python file of the page, and a module with its snippets."""
    blocks = blocks_of(page.read_text(encoding="utf-8"))
    files = {block.file: block.text for block in blocks if block.file.endswith(".py")}
    files["snippets.py"] = "".join(block.text for block in blocks if block.is_snippet)
    # Several pages have files of the same name, so these import each other through their package.
    modules = "|".join(name.removesuffix(".py").replace("/", r"\.") for name in files)
    for name, text in (files | {"__init__.py": ""}).items():
        code = re.sub(rf"\bfrom ({modules}) import", rf"from {package.name}.\1 import", text)
        code = code.replace("from shop import", "from examples.shop import")
        code = re.sub(rf"(?m)^import ({modules})$", rf"from {package.name} import \1", code)
        (package / name).parent.mkdir(parents=True, exist_ok=True)
        (package / name).write_text(code, encoding="utf-8")


@pytest.mark.real
@pytest.mark.timeout(300)
async def test_programs_and_documented_code_have_correct_types(tmp_path: Path) -> None:
    """One run of mypy checks all files, because most of its time is spent on raftify itself."""
    folder = Path(__file__).parent
    files = [folder.parent / "user_program.py", folder / "typed_calls.py"]
    files.append(TOP / "deploy/systemd/shrink.py")
    for page in (TOP / "README.md", *PAGES):
        files.append(tmp_path / re.sub(r"\W", "_", str(page.relative_to(TOP))))
        write_package(files[-1], page)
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
