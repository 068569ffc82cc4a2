"""Selects the compiled or the pure Python modules (decision 26).

A compiled wheel has extension modules next to their sources, and Python prefers the extensions.
Two environment variables change this. They are read once, when `raftify` is imported:

- RAFTIFY_PURE_PYTHON=1 selects the sources. It has priority.
- RAFTIFY_COMPILED_DIR is for development. It names a directory that `make compile` has created.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from importlib.machinery import EXTENSION_SUFFIXES, ModuleSpec
from importlib.util import spec_from_file_location
from pathlib import Path
from typing import Final

PURE_PYTHON_VARIABLE: Final = "RAFTIFY_PURE_PYTHON"
COMPILED_DIR_VARIABLE: Final = "RAFTIFY_COMPILED_DIR"

_ROOT: Final = Path(__file__).parent.parent


def is_compiled(module: str = "raftify.core.raft_core") -> bool:
    """Return True if the imported `module` is compiled. The default stands for the Raft core."""
    return (sys.modules[module].__file__ or "").endswith(tuple(EXTENSION_SUFFIXES))


class _Finder:
    """An import hook that prefers raftify's files with `suffix` below `root`."""

    def __init__(self, root: Path, suffix: str) -> None:
        self._root = root
        self._suffix = suffix

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: object = None
    ) -> ModuleSpec | None:
        if not name.startswith("raftify."):
            return None
        file = self._root / (name.replace(".", "/") + self._suffix)
        return spec_from_file_location(name, file) if file.is_file() else None


def _check_build(directory: Path) -> None:
    """Raise ImportError unless `directory` was built from these sources, for this interpreter."""
    manifest = directory / f"sources{EXTENSION_SUFFIXES[0]}.txt"
    if not manifest.is_file():
        raise ImportError(f"{directory} has no modules for this interpreter: run `make compile`")
    for name in manifest.read_text().splitlines():
        source = _ROOT / name
        if not source.is_file() or source.read_bytes() != (directory / name).read_bytes():
            raise ImportError(f"{name} has changed since {directory} was built: run `make compile`")


def _select_modules() -> None:
    if os.environ.get(PURE_PYTHON_VARIABLE, "").lower() not in {"", "0", "false", "no", "off"}:
        sys.meta_path.insert(0, _Finder(_ROOT, ".py"))
    elif name := os.environ.get(COMPILED_DIR_VARIABLE):
        directory = Path(name).absolute()
        _check_build(directory)
        sys.meta_path.insert(0, _Finder(directory, EXTENSION_SUFFIXES[0]))


_select_modules()
