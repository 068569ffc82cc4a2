"""The driver of the core in examples/, and its excerpt in the guide."""

from __future__ import annotations

import inspect

import pytest

from examples import core_driver
from tests.support.pages import DOCS


def test_all_members_apply_both_entries(capsys: pytest.CaptureFixture[str]) -> None:
    core_driver.main()
    expected = [f"{node_id} [b'first', b'second'] (1, 2, 3, 4)" for node_id in (1, 2, 3, 4)]
    assert capsys.readouterr().out.splitlines() == expected


def test_the_guide_shows_the_same_loop() -> None:
    page = (DOCS / "guide/extending.md").read_text(encoding="utf-8")
    assert inspect.getsource(core_driver.process) in page
