"""A short run of the survey passes."""

from __future__ import annotations

from pathlib import Path

import pytest

from addons.objects.tests.robustness.bit_flips.flips import Result
from addons.objects.tests.robustness.bit_flips.survey import failures, survey


@pytest.mark.real
async def test_no_flipped_bit_gives_wrong_data(tmp_path: Path) -> None:
    results = await survey(tmp_path, seed=1, stopped=100, running=0, real=1)
    assert not failures(results)
    found = {result for _, result in results["stopped"]}
    assert found == {Result.HARMLESS, Result.REBUILT, Result.REFUSED}
