"""The rules for `RawNode` and `RaftNode` in docs/internals/architecture.md."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from pathlib import Path

from tests.support.syntax import nodes_of

PACKAGE = Path(__file__).resolve().parents[2] / "raftify"
#: The modules of the core that a driver needs. All others are behind `RawNode`.
FOR_DRIVERS = {
    "config",
    "log.entry_size",
    "log.storage",
    "membership.confchange_codec",
    "membership.progress",
    "raw_node",
    "ready",
    "status",
    "types",
}


def syntax(folder: str = "") -> Iterator[tuple[str, ast.AST]]:
    """Yield each syntax node in a folder of the package, with the path of its file."""
    for path in sorted((PACKAGE / folder).rglob("*.py")):
        name = path.relative_to(PACKAGE).as_posix()
        for node in nodes_of(path):
            yield name, node


def enters_the_core(node: ast.AST) -> bool:
    if isinstance(node, ast.ImportFrom) and (node.module or "").startswith("raftify.core."):
        return (node.module or "").removeprefix("raftify.core.") not in FOR_DRIVERS
    if isinstance(node, ast.Attribute) and node.attr == "raft":
        return ast.unparse(node.value).endswith(("raw", "raw_node"))
    return isinstance(node, ast.Attribute) and node.attr in ("raft_log", "tracker")


def test_raw_node_is_the_only_entry_point_of_the_core() -> None:
    """The test tools are the exception: they check the internal state of the core."""
    found = [(path, ast.unparse(node)) for path, node in syntax() if enters_the_core(node)]
    assert ("testing/simulation/node.py", "self.runtime.context.raw.raft") in found
    assert [use for use in found if not use[0].startswith(("core/", "testing/"))] == []


def called_name(call: ast.Call) -> str:
    """Return the name that `call` calls, at once or later through `partial`."""
    name = ast.unparse(call.func)
    return ast.unparse(call.args[0]) if name == "partial" else name


def test_raft_node_creates_all_parts() -> None:
    """A part is a class that receives the `NodeContext`, or that `RaftNode` creates."""
    nodes = list(syntax("raft/node"))
    classes = {node.name: node for _, node in nodes if isinstance(node, ast.ClassDef)}
    created = {
        (path, name)
        for path, node in nodes
        if isinstance(node, ast.Call) and (name := called_name(node)) in classes
    }
    parts = {name for name, node in classes.items() if "context: NodeContext" in ast.unparse(node)}
    parts |= {name for path, name in created if path == "raft/node/node.py"}
    parts.remove("ClusterSettings")  # a value, for which RaftNode has a default
    assert {"RaftLoop", "Applier", "MembershipService"} <= parts
    assert {(path, name) for path, name in created if name in parts} == {
        ("raft/node/node.py", name) for name in parts
    }
