"""Check a user's class, and the code of the add-on's pages, with `mypy --strict`."""

from __future__ import annotations

from pathlib import Path

import pytest

from addons.objects.tests.docs.manual import ADDON, PAGES, TUTORIAL
from tests.docs.pages.type_check import check_types


@pytest.mark.real
@pytest.mark.timeout(300)
async def test_classes_and_documented_code_have_correct_types(tmp_path: Path) -> None:
    others = [[page] for page in (ADDON / "README.md", *PAGES) if page not in TUTORIAL]
    program = Path(__file__).with_name("user_class.py")
    await check_types(program, [TUTORIAL, *others], tmp_path, cache="users-of-objects")
