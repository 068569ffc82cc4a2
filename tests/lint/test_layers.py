"""The order of the package: small folders, imports in one direction, libraries in few places."""

from __future__ import annotations

import ast
import re
import sys
from collections import defaultdict
from collections.abc import Iterator
from functools import cache
from graphlib import TopologicalSorter
from importlib import import_module
from pathlib import Path
from pkgutil import resolve_name

import pytest

from tests.lint.public_names import PUBLIC
from tests.support.syntax import nodes_of, tree_of

PACKAGE = Path(__file__).resolve().parents[2] / "raftify"
FILES = [path for path in sorted(PACKAGE.rglob("*.py")) if "_pb2" not in path.name]
MAX_ENTRIES = 12

#: The entries of a folder, lowest first. Entries between two "<" must not import each other.
ORDER = {
    "": "errors messagepack version < concurrency core < raft < objects coordination "
    "< monitoring testing < blocking cli < __init__",
    "raft": "latency peers service < config wire < state_machine < sessions < storage transport "
    "< client node < api",
    "raft/node": "shared < leader < apply < loop < membership snapshots status < start < service "
    "< node",
}
#: The folders and modules that may import each third-party library.
USERS = {
    "aiohttp": ["raft/transport", "coordination/etcd", "monitoring"],
    "annotationlib": ["errors/arguments.py"],  # in the standard library since Python 3.14
    "cronsim": ["objects/state/jobs/periods.py"],
    "cryptography": ["raft/transport/connection"],
    "gevent": ["concurrency/greenlets.py"],
    "google": ["raft/wire", "coordination/etcd"],
    "grpc": ["raft/transport", "testing/simulation/network"],
    "hypothesis": ["testing"],
    "lmdb": ["raft/storage/lmdb", "objects/store"],
    "msgspec": ["objects", "cli/objects", "coordination", "monitoring", "testing"],
    "opentelemetry": ["objects/tracing"],
    "prometheus_client": ["monitoring"],
    "pytest": ["testing"],
    "rich": ["cli"],
    "rocksdict": ["raft/storage/rocksdb"],
    "shtab": ["cli"],
    "uvloop": ["concurrency/event_loop.py"],
}
#: Type checkers contain these modules, and the package does not import them at run time.
ONLY_FOR_TYPES = {"_typeshed", "typing_extensions"}
#: Their input selects the code that they run, and a peer, a client or a backup can send any input.
RUN_CODE = {"pickle", "marshal", "shelve"}
#: Modules with side effects or hidden state, which the core must not use.
NOT_IN_CORE = {"asyncio", "time", "threading", "socket", "logging", "os", "io", "pathlib"}


def imports_of(path: Path) -> Iterator[str]:
    """Yield the dotted name of each imported object. Imports inside of functions count, too."""
    for node in nodes_of(path):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{path}: relative imports hide the layer"
            yield from (f"{node.module}.{alias.name}" for alias in node.names)


@cache
def all_imports() -> dict[Path, set[str]]:
    return {path.relative_to(PACKAGE): set(imports_of(path)) for path in FILES}


@cache
def module_of(name: str) -> tuple[str, ...]:
    """Return the path inside the package of the module that has the object `name`, without .py."""
    parts = tuple(name.split(".")[1:])
    for place in (parts, parts[:-1]):
        if PACKAGE.joinpath(*place, "__init__.py").exists():
            return (*place, "__init__")
        if PACKAGE.joinpath(*place).with_suffix(".py").exists():
            return place
    raise AssertionError(f"{name} does not exist")


@pytest.fixture(scope="module")
def graphs() -> dict[str, dict[str, set[str]]]:
    """For each folder, the entries that each of its entries imports."""
    found: dict[str, dict[str, set[str]]] = defaultdict(lambda: defaultdict(set))
    for path, names in all_imports().items():
        source = path.with_suffix("").parts
        for target in {module_of(name) for name in names if name.split(".")[0] == "raftify"}:
            depth = next(i for i, part in enumerate(source) if part != target[i])
            found["/".join(source[:depth])][source[depth]].add(target[depth])
    return found


def test_folders_are_small_and_say_what_belongs_there() -> None:
    for folder in {path.parent for path in FILES}:
        entries = {
            path.relative_to(folder).parts[0]
            for path in folder.rglob("*.py")
            if path != folder / "__init__.py"
        }
        assert len(entries) <= MAX_ENTRIES, f"{folder}: separate a subject, or remove something"
        assert ast.get_docstring(tree_of(folder / "__init__.py")), f"{folder} has no docstring"


def test_the_entries_of_a_folder_import_each_other_without_a_cycle(
    graphs: dict[str, dict[str, set[str]]],
) -> None:
    assert "raft/node/loop" in graphs
    for graph in graphs.values():
        TopologicalSorter(graph).prepare()


@pytest.mark.parametrize("folder", ORDER)
def test_imports_lead_to_lower_layers(folder: str, graphs: dict[str, dict[str, set[str]]]) -> None:
    layers = ORDER[folder].split("<")
    rank = {entry: number for number, layer in enumerate(layers) for entry in layer.split()}
    for entry, imported in graphs[folder].items():
        assert {name for name in imported if rank[name] >= rank[entry]} == set(), entry


@pytest.mark.parametrize("folder", ["coordination", "objects"])
def test_the_upper_layers_use_only_public_names_of_the_raft_layer(folder: str) -> None:
    """They import each name from its own module, because the package `raftify` is above them."""
    public = [
        getattr(import_module(module), name) for module, names in PUBLIC.items() for name in names
    ]
    imports = all_imports()
    used = {name for path in imports if path.is_relative_to(folder) for name in imports[path]}
    lower = {name for name in used if name.startswith(("raftify.raft.", "raftify.core."))}
    assert lower
    assert {name for name in lower if resolve_name(name) not in public} == set()


def test_libraries_are_imported_only_where_allowed() -> None:
    for path, names in all_imports().items():
        libraries = {name.split(".")[0] for name in names} - {"raftify", *ONLY_FOR_TYPES}
        for library in libraries - sys.stdlib_module_names:
            assert any(map(path.is_relative_to, USERS[library])), f"{path} imports {library}"


def test_no_module_imports_a_decoder_that_can_run_code() -> None:
    for path, names in all_imports().items():
        assert not RUN_CODE & {name.split(".")[0].lstrip("_") for name in names}, path


def test_the_core_is_sans_io() -> None:
    """The core uses `random` only for the type of its random source, which is an argument."""
    for path, names in all_imports().items():
        if path.is_relative_to("core"):
            assert not NOT_IN_CORE & {name.split(".")[0] for name in names}, path
            assert not re.search(r"(?<![\w.])random\.[a-z]+\(", (PACKAGE / path).read_text()), path


def defined_types(path: Path) -> Iterator[str]:
    """Yield the public classes, type aliases and type variables of a module."""
    for node in tree_of(path).body:
        match node:
            case ast.ClassDef(name=name):
                yield name
            case ast.Assign(targets=[ast.Name(id=name)]) | ast.AnnAssign(target=ast.Name(id=name)):
                if re.fullmatch(r"[A-Z]\w*[a-z]\w*", name):
                    yield name


def test_class_names_in_the_package_are_unique() -> None:
    """Exceptions: an interface and its implementation, and aliases with one meaning."""
    files: dict[str, list[str]] = {}
    for path in FILES:
        if path in (PACKAGE / "blocking/__init__.py", PACKAGE / "blocking/iterators.py"):
            continue  # they repeat the names of the asyncio API
        for name in defined_types(path):
            if not name.startswith("_"):
                files.setdefault(name, []).append(str(path.relative_to(PACKAGE)))
    repeated = {name: places for name, places in files.items() if len(places) > 1}
    assert repeated.keys() <= {"Cursor", "Event", "Json", "Lock", "Value"}, repeated
