"""The files and functions that architecture.md names exist."""

from __future__ import annotations

import pytest

from examples.support.children import TOP
from tests.docs.quotations import check_names

pytestmark = pytest.mark.slow


def test_the_architecture_page_names_existing_files_and_functions() -> None:
    paths, names = check_names(TOP / "docs/internals/architecture.md")
    assert len(paths) > 20
    assert len(names) > 20
