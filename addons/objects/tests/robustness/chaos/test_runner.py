"""A short run with a power cut of all members of a class."""

from __future__ import annotations

from pathlib import Path

import pytest

from addons.objects.tests.robustness.chaos.__main__ import ObjectsSuite
from tests.robustness.chaos.power.test_runner import check_power_cut_of_all_members


@pytest.mark.real
@pytest.mark.timeout(180)
def test_acknowledged_commands_survive_a_power_cut_of_all_members(tmp_path: Path) -> None:
    check_power_cut_of_all_members(ObjectsSuite(), tmp_path)
