"""Check a user's program, and the code in the README and in docs/, with `mypy --strict`."""

from __future__ import annotations

from pathlib import Path

import pytest

from examples.support.children import TOP
from tests.docs.pages.blocks import PAGES
from tests.docs.pages.type_check import check_types


@pytest.mark.real
@pytest.mark.timeout(300)
async def test_programs_and_documented_code_have_correct_types(tmp_path: Path) -> None:
    groups = [[page] for page in (TOP / "README.md", *PAGES)]
    await check_types(
        Path(__file__).parents[1] / "user_program.py", groups, tmp_path, cache="users"
    )
