"""A short run with one bug passes. `make soak` runs each bug for two minutes."""

from __future__ import annotations

from pathlib import Path

import pytest

from addons.objects.tests.robustness.bugs.runner import run
from tests.support.programs import needs_proc


@needs_proc
@pytest.mark.release
@pytest.mark.real
async def test_an_effect_whose_process_is_killed_fails_alone(tmp_path: Path) -> None:
    """It runs alone: the members have the default election timeout, and all checks get 3 s."""
    (result,) = [result async for result in run(tmp_path, ["effect-is-killed"], seconds=3)]
    assert not result.violations()
    assert result.calls
    assert result.peak_memory
