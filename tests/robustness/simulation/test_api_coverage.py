"""The full run calls every public method of `Raft`, `RaftServiceClient` and `Wait`."""

from __future__ import annotations

import ast
import inspect
from pathlib import Path

import pytest

from raftify.api.client.client import RaftServiceClient
from raftify.api.raft import Raft
from raftify.api.watch import Wait
from raftify.testing import fault_injection
from tests.robustness.simulation import watch_client

pytestmark = pytest.mark.slow


#: The variables and attributes that hold objects of each class. `changes` is one of both.
VARIABLES: dict[type, set[str]] = {
    Raft: {"raft", "facade", "changes"},
    RaftServiceClient: {"client", "changes", "_client"},
}
#: Methods that the source of the run does not call, with the reason.
EXCEPTIONS = {
    (Raft, "bootstrap"): "a simulated machine opens its own disk and creates the node itself",
    (Raft, "open"): "tests/support/lifecycle.py starts nodes in the same way",
    (Raft, "ready"): "the random starts in tests/node call it",
    (Raft, "handle"): "the simulated network passes each request to the node's transport",
    (Raft, "run"): "the simulator runs the nodes",
    (Raft, "wait_until_stopped"): "SimulatedNode.ended waits for the end of the process",
    (Raft, "quit"): "SimulatedNode.stop calls it",
    (Raft, "leave"): "SimulatedNode.leave calls it",
    (Raft, "request_id"): "it uses gRPC; SimulatedCluster.ticket sends the same request",
    (Raft, "lifespan"): "it ends the process after a failure",
    (Raft, "state_machine"): "`read` passes the same object to its function",
    (Raft, "wait_for_version"): "it is a `wait_for` with a fixed function",
    (RaftServiceClient, "wait_for_version"): "the run has only one version",
    (RaftServiceClient, "get_peers"): "it returns the peers of `get_cluster_view`",
    (RaftServiceClient, "addresses"): "only the tools use it",
    (RaftServiceClient, "request_id"): "SimulatedCluster.ticket calls it",
}


def public_members(of: type) -> set[str]:
    """Return the names of all public methods and attributes of a class."""
    return {name for name, _ in inspect.getmembers(of) if not name.startswith("_")}


def used_members(variables: set[str]) -> set[str]:
    """Return the attributes of `variables` that the source of the full run uses."""
    package, own = Path(fault_injection.__file__).parent, Path(__file__).parent
    sources = {*package.glob("*.py"), *own.glob("*.py")} - {*own.glob("test_*.py")}
    trees = [ast.parse(path.read_text(encoding="utf-8")) for path in sorted(sources)]
    return {name for tree in trees for node in ast.walk(tree) for name in _used(node, variables)}


def _used(node: ast.AST, variables: set[str]) -> set[str]:
    match node:
        case ast.Attribute(ast.Name(name) | ast.Attribute(_, name), member) if name in variables:
            return {member}
    return set()


@pytest.mark.parametrize("of", VARIABLES, ids=lambda of: of.__name__)
def test_full_run_calls_all_public_methods(of: type) -> None:
    exceptions = {name for cls, name in EXCEPTIONS if cls is of}
    assert public_members(of) - used_members(VARIABLES[of]) == exceptions


def test_watch_client_uses_all_wait_conditions() -> None:
    constants = {
        node.value
        for node in ast.walk(ast.parse(inspect.getsource(watch_client)))
        if isinstance(node, ast.Constant)
    }
    assert public_members(Wait) <= constants


def test_search_distinguishes_clients_and_nodes() -> None:
    assert "set_peers" in used_members({"client"})
    assert "set_peers" not in used_members({"raft", "facade"})
