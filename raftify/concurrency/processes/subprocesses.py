"""Imports a class of the program in a child process.

`raftify-cli serve` runs the code of a class in child processes, and the conformance suites run some
tests there. This module starts no process. `subprocess_environment` returns the environment for the
processes of the suites, with the parent's `sys.path`.

The parent creates a `ClassReference` and sends it as JSON. The child passes it to `load_class`,
which takes over the parent's `sys.path` and `sys.argv`, and imports the module.

A class in the main script is the difficult case::

    class Jobs(State): ...

    if __name__ == "__main__":
        asyncio.run(main())

The child must define `Jobs`, but must not run the program again. The class must also keep the
module name `__main__`, which it has in the parent. So the child runs the script as `__main__`, but
only the statements before the last *main guard*, which is a top-level `if` that mentions
"__main__". In earlier comparisons with "__main__", it replaces `__name__` by a variable with
another value.

The parent raises ConfigError for a class inside a function or without a file. The child raises it
for a script without a main guard, and for an earlier comparison that it cannot change, such as one
that reads `globals()["__name__"]`.
"""

from __future__ import annotations

import ast
import importlib
import importlib.util
import inspect
import os
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import reduce
from pathlib import Path
from types import ModuleType
from typing import Any, Final, TypedDict, cast

from raftify.errors import ConfigError

#: A variable that replaces `__name__` in the main guards of a script.
_CHILD_NAME: Final = "__name_in_child__"


class ClassReference(TypedDict):
    """Identifies a class in another process. Can be encoded as JSON.

    `path` and `argv` are those of the process that created it. `name` is the qualified name.
    """

    path: list[str]
    argv: list[str]
    package: str | None
    module: str
    file: str
    name: str


def working_directory() -> str | None:
    """Return the current directory, or None if it was deleted."""
    with suppress(OSError):
        return str(Path.cwd())
    return None


@dataclass(frozen=True)
class Startup:
    """How a program has begun. Create it before the first import of the user's code.

    Each child repeats these imports and the setup, which can change the directory and the
    variables. So it gets the same settings only if it begins like its parent.

    Attributes:
        names: each `MODULE:NAME` of the command line, in the order of the imports.
    """

    names: Sequence[str] = ()
    directory: str | None = field(default_factory=working_directory)
    variables: dict[str, str] = field(default_factory=os.environ.copy)


def class_reference(cls: Callable[..., object]) -> ClassReference:
    """Return a reference to a class or function. Raise ConfigError if it cannot be imported."""
    file = getattr(sys.modules.get(cls.__module__), "__file__", None) or ""
    if "<" in cls.__qualname__ or not file or file.startswith("<"):
        raise ConfigError(
            f"another process must import {cls.__qualname__}: define it at the top level of a "
            "module, not in a function or an interactive session"
        )
    return {
        "path": [str(entry) for entry in sys.path],
        "argv": list(sys.argv),
        "package": getattr(inspect.getmodule(cls), "__package__", None),
        "module": cls.__module__,
        "file": file,
        "name": cls.__qualname__,
    }


def load_class(reference: ClassReference) -> type[Any]:
    """Import and return the class. This replaces `sys.path` and `sys.argv`."""
    sys.path[:], sys.argv[:] = reference["path"], reference["argv"]
    name = reference["module"]
    module: object = (
        _load_script(reference) if name == "__main__" else _import(name, reference["file"])
    )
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


def _load_script(reference: ClassReference) -> ModuleType:
    """Run a script without its main guards. Its classes keep the module name `__main__`."""
    if _CHILD_NAME in vars(sys.modules["__main__"]):  # an earlier reference has loaded it
        return sys.modules["__main__"]
    file = reference["file"]
    module = sys.modules["__main__"] = ModuleType("__main__")
    module.__file__, module.__package__ = file, reference["package"]
    vars(module)[_CHILD_NAME] = "child"
    code = compile(ast.Module(_definitions(file), []), file, "exec", dont_inherit=True)
    exec(code, vars(module))  # noqa: S102 - an import
    return module


def _definitions(script: str) -> list[ast.stmt]:
    """Return the statements of `script` before its last main guard.

    In these statements, comparisons with "__main__" use `_CHILD_NAME` instead of `__name__`.
    """
    body = ast.parse(Path(script).read_bytes(), script).body
    guards = [s for s in body if isinstance(s, ast.If) and "'__main__'" in ast.unparse(s.test)]
    if not guards:
        raise ConfigError(
            f"another process must import {script}, which would run the whole program again: "
            'put the program under `if __name__ == "__main__":`, and the class before it'
        )
    kept = body[: body.index(guards[-1])]
    # A guard can also be inside another statement, or its result in a variable.
    for node in ast.walk(ast.Module(kept, [])):
        match node:
            case ast.If(test=test) | ast.IfExp(test=test) | (ast.Compare() as test):
                if "'__main__'" in ast.unparse(test):
                    _use_child_name(test, script, is_guard=isinstance(node, ast.If))
            case ast.Match() if "'__main__'" in ast.unparse(node):
                _use_child_name(node.subject, script, is_guard=False)
    return kept


def _use_child_name(test: ast.expr, script: str, *, is_guard: bool) -> None:
    """Replace the variable `__name__` in `test` by `_CHILD_NAME`.

    Raise ConfigError if the condition gets the name in another way, as `globals()["__name__"]`
    does. A guard, which is the condition of an `if` statement at any depth, must use `__name__`.
    """
    names = [n for n in ast.walk(test) if isinstance(n, ast.Name) and n.id == "__name__"]
    if "'__name__'" in ast.unparse(test) or (is_guard and not names):
        raise ConfigError(
            f"another process must import {script}, and the condition in line {test.lineno} can "
            'be true there: write `if __name__ == "__main__":`, or move the class to a module'
        )
    for name in names:
        name.id = _CHILD_NAME
