"""Imports a class of the program in a child process.

The conformance suites run some tests in child processes. This module starts no process.
`subprocess_environment` returns their environment, with the parent's `sys.path`.

The parent creates a `ClassReference` and sends it as JSON. The child passes it to `load_class`,
which takes over the parent's `sys.path` and `sys.argv`, and imports the module.

A class in the main script is refused, because its import could run the whole program again.
"""

from __future__ import annotations

import importlib
import importlib.util
import os
import sys
from collections.abc import Callable
from functools import reduce
from types import ModuleType
from typing import Any, TypedDict, cast

from raftify.errors import ConfigError


class ClassReference(TypedDict):
    """Identifies a class in another process. Can be encoded as JSON.

    `path` and `argv` are those of the process that created it. `name` is the qualified name.
    """

    path: list[str]
    argv: list[str]
    module: str
    file: str
    name: str


def class_reference(cls: Callable[..., object]) -> ClassReference:
    """Return a reference to a class or function. Raise ConfigError if it cannot be imported."""
    file = getattr(sys.modules.get(cls.__module__), "__file__", None) or ""
    has_module = cls.__module__ != "__main__" and file and not file.startswith("<")
    if "<" in cls.__qualname__ or not has_module:
        raise ConfigError(
            f"another process must import {cls.__qualname__}: define it at the top level of a "
            "module, not in a function, the main script or an interactive session"
        )
    return {
        "path": [str(entry) for entry in sys.path],
        "argv": list(sys.argv),
        "module": cls.__module__,
        "file": file,
        "name": cls.__qualname__,
    }


def load_class(reference: ClassReference) -> type[Any]:
    """Import and return the class. This replaces `sys.path` and `sys.argv`."""
    sys.path[:], sys.argv[:] = reference["path"], reference["argv"]
    module: object = _import(reference["module"], reference["file"])
    return cast("type[Any]", reduce(getattr, reference["name"].split("."), module))


def subprocess_environment(**variables: str) -> dict[str, str]:
    """Return environment variables for a subprocess that imports from the current `sys.path`."""
    path = os.pathsep.join(entry or os.curdir for entry in sys.path)
    return {**os.environ, "PYTHONPATH": path, **variables}


def _import(name: str, file: str) -> ModuleType:
    """Import the module `name`, or load it from `file` if it cannot be found.

    pytest can import a test file under a name that is not reachable through `sys.path`.
    """
    try:
        return importlib.import_module(name)
    except ModuleNotFoundError:
        spec = importlib.util.spec_from_file_location(name, file)
        if spec is None or spec.loader is None:
            raise
        module = importlib.util.module_from_spec(spec)
        sys.modules[name] = module
        spec.loader.exec_module(module)
        return module
