"""Programs are forked whenever possible. Otherwise the tests would still pass, but slowly."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from tests.support.forked_python import PYTHON


@pytest.mark.real
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux can adopt the program")
@pytest.mark.parametrize(("name", "is_forked"), [("OTHER", True), ("PYTHONHASHSEED", False)])
def test_only_settings_of_the_interpreter_prevent_the_fork(name: str, is_forked: bool) -> None:
    code = f"import os, sys; print('raftify' in sys.modules, os.environ[{name!r}]); sys.exit(3)"
    environment = {**os.environ, name: "4711"}
    done = subprocess.run([*PYTHON, "-c", code], env=environment, capture_output=True, check=False)
    assert (done.returncode, done.stdout.decode(), done.stderr) == (3, f"{is_forked} 4711\n", b"")
