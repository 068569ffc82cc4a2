"""`Raft` and `RaftServiceClient` have the same parameters and results for the same calls."""

from __future__ import annotations

from inspect import Signature, signature

import pytest

from raftify import Raft, RaftServiceClient
from raftify.api.admin import NodeAdmin
from raftify.api.client.client import ClientAdmin
from tests.api.bad_calls import public_calls

#: The parameters that only one class has, with the reason.
ONLY_ON_NODE = {
    "propose": {"term", "wait_for_apply"},  # they refer to the local node
    "request_id": {"peer_addr", "secret", "insecure", "network", "config"},  # as for a client
    "inspect": {"decoder"},  # a client receives no log entries
}
ONLY_ON_CLIENT = {
    **{name: {"timeout"} for name in ("get_peers", "inspect", "metrics")},  # a node does not wait
}


def without(method: Signature, names: set[str]) -> Signature:
    assert names <= method.parameters.keys()
    kept = [p for p in method.parameters.values() if p.name not in {"self", *names}]
    return method.replace(parameters=kept)


@pytest.mark.parametrize(
    ("kinds", "name"),
    [
        (kinds, name)
        for kinds in ((Raft, RaftServiceClient), (NodeAdmin, ClientAdmin))
        for name in sorted(public_calls(kinds[0]).keys() & dir(kinds[1]))
    ],
)
def test_a_call_of_both_classes_has_one_signature(kinds: tuple[type, type], name: str) -> None:
    node, client = (signature(getattr(kind, name)) for kind in kinds)
    if name == "wait_for":  # only a node also takes a function as `data`
        node, client = without(node, {"data"}), without(client, {"data"})
    shared = without(node, ONLY_ON_NODE.get(name, set()))
    assert shared == without(client, ONLY_ON_CLIENT.get(name, set()))


def test_the_other_calls_of_the_client_are_no_renamed_calls_of_a_node() -> None:
    own = {"addresses", "close", "get_cluster_view", "read_state", "set_peers"}
    assert public_calls(RaftServiceClient).keys() - dir(Raft) == own


def test_the_admin_of_a_client_lacks_only_the_calls_that_control_the_local_node() -> None:
    node, client = public_calls(NodeAdmin).keys(), public_calls(ClientAdmin).keys()
    assert node | {"keep_state"} == client | {"campaign", "step_down", "purge_log"}
    assert not node & {*dir(Raft), *dir(RaftServiceClient)}
