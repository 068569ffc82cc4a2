"""The files and functions that the pages on the design name exist."""

from __future__ import annotations

import pytest

from examples.support.children import TOP
from tests.docs.quotations import check_names

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("page", ["architecture.md", "decisions.md"])
def test_the_page_names_existing_files_and_functions(page) -> None:
    paths, names = check_names(TOP / "docs/internals" / page)
    assert len(paths) > 20
    assert len(names) > 20
