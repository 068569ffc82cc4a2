"""The log of a process with `--setup`."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.cli.test_logs import TELEMETRY
from tests.support.programs import output_of


@pytest.mark.real
def test_a_setup_with_dict_config_keeps_the_log_of_failures(tmp_path: Path) -> None:
    (tmp_path / "telemetry.py").write_text(TELEMETRY)
    source = """
        from raftify.cli.serve import set_up_logs
        from raftify_objects.failures import log_failure

        set_up_logs("telemetry:setup", "INFO", as_json=False)
        log_failure("Shop.buy", KeyError("tea"))
    """
    assert "Shop.buy raised KeyError: 'tea'" in output_of(tmp_path, source)
