"""Modules import only from lower layers, and each third-party library is used in few packages."""

from __future__ import annotations

import ast
import re
import sys
from collections.abc import Iterator
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
PACKAGE = ROOT / "raftify"

#: The layers, lowest first. Packages in the same layer must not import each other.
LAYERS: list[set[str]] = [
    {"subprocess_env", "text", "version"},
    {"errors", "event_loop", "fork"},
    {"core", "extras", "latency"},
    {"wire"},
    {"peers", "state_machine"},
    {"records", "config", "sessions"},
    {"storage", "transport"},
    {"node", "client"},
    {"join_leave", "leader_tasks", "wait"},
    {"raft"},
    {"model"},
    {"coordination"},
    {"metrics"},
    {"console"},
    {"blocking"},
    {"cli", "testing"},
]
#: The packages that may import each third-party library.
USERS = {
    "grpc": {"transport", "client", "wire"},
    "google": {"wire"},
    "cryptography": {"transport"},
    "aiohttp": {"transport", "coordination", "console"},
    "prometheus_client": {"metrics"},
    "lmdb": {"storage"},
    "msgspec": {"model", "coordination", "console", "testing"},
    "hypothesis": {"testing"},
    "rocksdict": {"storage"},
    "pytest": {"testing"},
    "uvloop": {"event_loop"},
    "rich": {"cli"},
}


def modules() -> list[Path]:
    return sorted(p for p in PACKAGE.rglob("*.py") if "_pb2" not in p.name)


def package_of(path: Path) -> str:
    """Return the top-level package or module inside raftify that contains `path`."""
    return path.relative_to(PACKAGE).with_suffix("").parts[0]


def imports_of(path: Path) -> Iterator[str]:
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{path}: relative imports hide the layer"
            assert node.module
            if node.module == "raftify":
                yield from (f"raftify.{alias.name}" for alias in node.names)
            else:
                yield node.module


def layer_of(package: str) -> int:
    found = [i for i, layer in enumerate(LAYERS) if package in layer]
    assert found, f"{package} is missing in LAYERS"
    return found[0]


@pytest.mark.parametrize("path", modules(), ids=lambda p: str(p.relative_to(PACKAGE)))
def test_modules_import_only_lower_layers(path: Path) -> None:
    package = package_of(path)
    if package == "__init__":
        return  # it exports the public names of all layers
    for name in imports_of(path):
        if name.split(".")[0] != "raftify" or name == "raftify":
            continue
        target = name.split(".")[1]
        if target == package or target == "__version__":
            continue
        assert layer_of(target) < layer_of(package), f"{package} must not import {target}"


@pytest.mark.parametrize("path", modules(), ids=lambda p: str(p.relative_to(PACKAGE)))
def test_libraries_are_imported_only_where_allowed(path: Path) -> None:
    package = package_of(path)
    for name in imports_of(path):
        top = name.split(".")[0]
        if top in USERS:
            assert package in USERS[top], f"{top} is imported outside of {USERS[top]}"
        if package == "core":
            assert top == "raftify" or top in sys.stdlib_module_names


#: Modules with side effects or hidden state, which the core must not use.
NOT_IN_CORE = {"asyncio", "time", "threading", "socket", "logging", "os", "io", "random", "pathlib"}


@pytest.mark.parametrize("path", sorted((PACKAGE / "core").rglob("*.py")), ids=lambda p: p.name)
def test_the_core_is_sans_io(path: Path) -> None:
    """Exception: the core uses the type `random.Random` for its random source, an argument."""
    for name in imports_of(path):
        if name == "random":
            assert "random.Random" in path.read_text() or "import Random" in path.read_text()
            assert "random.random(" not in path.read_text()
            continue
        assert name.split(".")[0] not in NOT_IN_CORE


def defined_types(path: Path) -> Iterator[str]:
    """Yield the public classes, type aliases and type variables of a module."""
    for node in ast.parse(path.read_text()).body:
        match node:
            case ast.ClassDef(name=name):
                yield name
            case ast.Assign(targets=[ast.Name(id=name)]) | ast.AnnAssign(target=ast.Name(id=name)):
                if re.fullmatch(r"[A-Z]\w*[a-z]\w*", name):
                    yield name


def test_class_names_in_the_package_are_unique() -> None:
    """Exceptions: an interface and its implementation, and aliases with one meaning."""
    files: dict[str, list[str]] = {}
    for path in modules():
        if path == PACKAGE / "blocking/__init__.py":
            continue  # it repeats the names of the asyncio API
        for name in defined_types(path):
            if not name.startswith("_"):
                files.setdefault(name, []).append(str(path.relative_to(PACKAGE)))
    repeated = {name: places for name, places in files.items() if len(places) > 1}
    assert repeated.keys() <= {"Cursor", "Event", "Json", "Lock", "Value"}, repeated


def test_there_are_no_import_cycles() -> None:
    """A topological order of all modules exists. Imports inside of functions count, too."""
    names = {
        ".".join(("raftify", *p.relative_to(PACKAGE).with_suffix("").parts)) for p in modules()
    }
    graph = {name: set[str]() for name in names}
    for path in modules():
        name = ".".join(("raftify", *path.relative_to(PACKAGE).with_suffix("").parts))
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.ImportFrom) and node.module:
                for alias in node.names:
                    as_module = f"{node.module}.{alias.name}"
                    target = as_module if as_module in names else node.module
                    target = target if target in names else f"{target}.__init__"
                    if target in names and target != name:
                        graph[name].add(target)
    assert len(list(TopologicalSorter(graph).static_order())) == len(names)
