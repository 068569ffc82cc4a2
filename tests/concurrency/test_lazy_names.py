"""A package imports its public names on first use."""

from __future__ import annotations

import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow


def test_dir_lists_the_names_that_are_not_imported_yet() -> None:
    check = "import raftify; assert set(dir(raftify)) >= set(raftify.__all__)"
    subprocess.run([sys.executable, "-c", check], check=True)
