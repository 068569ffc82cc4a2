"""The public modules and names are those of public_names.txt. Pages and examples use only them."""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
#: Each paragraph of the file has the name of a module, and then its public names.
PUBLIC = {
    module: set(names)
    for module, *names in map(
        str.split, Path(__file__).with_name("public_names.txt").read_text().split("\n\n")
    )
}
FROM_IMPORT = re.compile(r"\bfrom (raftify[\w.]*) import (\([^)]*\)|[\w, ]+)")
IMPORT = re.compile(r"(?m)^\s*import (raftify[\w.]*)")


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


def test_the_modules_export_the_listed_names() -> None:
    """A public name is a promise to users. Change the list only on purpose."""
    assert {module: exported(module) for module in PUBLIC} == PUBLIC


def test_the_api_reference_has_the_public_modules() -> None:
    page = (ROOT / "docs/reference/api.md").read_text()
    assert set(re.findall(r"(?m)^\| \[(raftify[\w.]*)\]", page)) == PUBLIC.keys()


def test_pages_and_examples_import_only_public_names() -> None:
    files = [*ROOT.glob("*.md")]
    for folder in ("deploy", "docs", "examples"):
        files += [p for p in (ROOT / folder).rglob("*") if p.suffix in {".md", ".py", ".sh"}]
    files.remove(ROOT / "docs/state-machines/other-languages.md")  # it generates its own modules
    assert not [(path, name) for path in files for name in private_imports(path.read_text())]


def test_private_imports_are_found() -> None:
    text = """
    from raftify import Raft as R, blocking, version
    from raftify.raft.peers import (
        Peer,  # a comment
    )
    import raftify.raft.node
    """
    assert set(private_imports(text)) == {
        "raftify.version",
        "raftify.raft.peers.Peer",
        "raftify.raft.node",
    }
