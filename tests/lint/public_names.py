"""Reads public_names.txt, the list of all public names, and finds the names in code and pages.

Each paragraph of the file has the name of a module, and then its names. The stable names come
first. The provisional ones follow after the line PROVISIONAL.
"""

from __future__ import annotations

import ast
import inspect
import re
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from types import ModuleType

FROM_IMPORT = re.compile(r"\bfrom (raftify[\w.]*) import (\([^)]*\)|[\w, ]+)")
MODULE_ROW = re.compile(r"(?m)^\| \[(raftify[\w.]*)\]")
IMPORT = re.compile(r"(?m)^\s*import (raftify[\w.]*)")


def parse(text: str) -> dict[str, set[str]]:
    return {module: set(names) for module, *names in map(str.split, text.split("\n\n"))}


_TEXT = Path(__file__).with_suffix(".txt").read_text()
STABLE, PROVISIONAL = map(parse, _TEXT.split("\n\nPROVISIONAL\n\n"))
#: The names that each public module exports.
PUBLIC = {
    module: STABLE.get(module, set()) | PROVISIONAL.get(module, set())
    for module in STABLE | PROVISIONAL
}


def exported(module: str) -> set[str]:
    """Return `__all__`. Without it, a module exports the classes and functions that it defines."""
    found = import_module(module)
    defined = (name for name, value in vars(found).items() if inspect.getmodule(value) is found)
    return {name for name in getattr(found, "__all__", defined) if not name.startswith("_")}


def private_imports(text: str) -> Iterator[str]:
    yield from (module for module in IMPORT.findall(text) if module not in PUBLIC)
    for module, names in FROM_IMPORT.findall(text):
        for name in re.findall(r"(\w+)(?: as \w+)?", re.sub(r"#.*", "", names)):
            if name not in PUBLIC.get(module, ()) and f"{module}.{name}" not in PUBLIC:
                yield f"{module}.{name}"


def declared_names(package: ModuleType) -> dict[str, object]:
    """Return the names that `package` imports only for type checkers."""
    tree = ast.parse(inspect.getsource(package))
    (for_checkers,) = (node for node in tree.body if isinstance(node, ast.If))
    declared: dict[str, object] = {}
    exec(ast.unparse(ast.Module(for_checkers.body, [])), {}, declared)
    return declared
