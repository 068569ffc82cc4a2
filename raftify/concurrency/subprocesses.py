"""Import a class in another process, for the debug mode and the conformance suites."""

from __future__ import annotations

import ast
import builtins
import dis
import importlib
import importlib.util
import inspect
import os
import re
import sys
from collections.abc import Iterator
from functools import reduce
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any, TypedDict, cast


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


def class_reference(cls: type) -> ClassReference:
    """Return a reference to `cls`, which must be defined at the top level of its module."""
    return {
        "path": list(sys.path),
        "argv": list(sys.argv),
        "package": getattr(inspect.getmodule(cls), "__package__", None),
        "module": cls.__module__,
        "file": inspect.getfile(cls),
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
    return {**os.environ, "PYTHONPATH": os.pathsep.join(filter(None, sys.path)), **variables}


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
    """Run only the statements of a script that set the names which the class uses.

    Without a main guard, the other statements would run the whole program again.
    """
    file = reference["file"]
    body = ast.parse(Path(file).read_bytes(), file).body
    assignments = (s for s in body if isinstance(s, ast.Assign | ast.AnnAssign))
    variables = {name for statement in assignments for name in _set_names(statement, set())}
    class_name = reference["name"].partition(".")[0]
    unused = dict(_definitions(body, variables, class_name))
    body, needed = [*unused], {"*", class_name}
    while found := [statement for statement, names in unused.items() if names & needed]:
        for statement in found:
            del unused[statement]
            needed.update(_loaded_names(_compile([statement], file)), _hint_names(statement))
    module = sys.modules["__script__"] = ModuleType("__script__")
    module.__file__, module.__package__ = file, reference["package"]
    exec(_compile([s for s in body if s not in unused], file), vars(module))  # noqa: S102 - an import
    return module


def _definitions(
    body: list[ast.stmt], variables: set[str], class_name: str
) -> Iterator[tuple[ast.stmt, set[str]]]:
    """Yield each statement with its names, except those after the class that can be the program."""
    bound: set[str] = set()
    for statement in body:
        names = {*_set_names(statement, variables)}
        if class_name not in bound or isinstance(statement, ast.Import | ast.ImportFrom):
            is_safe = True
        elif isinstance(statement, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
            is_safe = statement.name == class_name or statement.name not in bound
        else:
            is_safe = names.isdisjoint({*bound, *vars(builtins)}) and (
                isinstance(statement, ast.Assign | ast.AnnAssign)
                or not any(isinstance(n, ast.Call | ast.With) for n in ast.walk(statement))
            )
        if is_safe:
            bound |= names
            yield statement, names


def _compile(statements: list[ast.stmt], file: str) -> CodeType:
    return compile(ast.Module(statements, []), file, "exec", dont_inherit=True)


def _set_names(node: ast.AST, variables: set[str]) -> Iterator[str]:
    """Yield the global names that `node` binds or changes, or "*" if it can affect all."""
    match node:
        case ast.ImportFrom(module="__future__"):
            yield "*"
        case ast.alias():
            yield node.asname or node.name.partition(".")[0]
        case ast.ClassDef() | ast.FunctionDef() | ast.AsyncFunctionDef():
            yield node.name
        case ast.Name(ctx=ast.Store()):
            yield node.id
        case ast.Subscript(ctx=ast.Store()) | ast.Attribute(ctx=ast.Store()):
            yield re.split(r"\W", ast.unparse(node))[0]
        case ast.Expr(ast.Call(ast.Attribute(ast.Name(name), method))):
            if name in variables and any(hasattr(kind, method) for kind in (list, dict, set)):
                yield name
        case _ if not isinstance(node, ast.comprehension):
            for child in ast.iter_child_nodes(node):
                yield from _set_names(child, variables)


def _loaded_names(code: CodeType) -> Iterator[str]:
    for instruction in dis.get_instructions(code):
        if instruction.opname in ("LOAD_NAME", "LOAD_GLOBAL", "LOAD_FROM_DICT_OR_GLOBALS"):
            yield instruction.argval
        elif isinstance(instruction.argval, CodeType):
            yield from _loaded_names(instruction.argval)


def _hint_names(statement: ast.stmt) -> Iterator[str]:
    """Yield the names in type hints, which can be strings."""
    for node in ast.walk(statement):
        if hint := getattr(node, "annotation", None) or getattr(node, "returns", None):
            yield from re.findall(r"\w+", re.sub(r"Literal\[.*?]", "", ast.unparse(hint)))
