"""The hatch build hook that adds the compiled modules to a wheel. It is disabled by default."""

from __future__ import annotations

import subprocess
import sys
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class CompileHook(BuildHookInterface):  # type: ignore[misc]  # mypy does not read hatchling
    """Compiles in a temporary directory, so the source tree does not change."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        if version == "editable":
            raise RuntimeError("an editable installation cannot be compiled: use `make compile`")
        self._temporary = TemporaryDirectory()
        directory = Path(self._temporary.name, "compiled")
        script = Path(self.root, "scripts", "compile_modules.py")
        subprocess.run([sys.executable, script, directory], check=True)
        for file in directory.glob(f"raftify/**/*{EXTENSION_SUFFIXES[0]}"):
            build_data["force_include"][str(file)] = file.relative_to(directory).as_posix()
        build_data.update(infer_tag=True, pure_python=False)

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        self._temporary.cleanup()
