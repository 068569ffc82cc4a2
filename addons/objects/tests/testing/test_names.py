"""The public names of the add-on's test tools."""

from __future__ import annotations

import pytest

from raftify_objects import testing


@pytest.mark.parametrize("name", testing.__all__)
def test_every_name_can_be_imported(name: str) -> None:
    assert getattr(testing, name).__name__ == name
