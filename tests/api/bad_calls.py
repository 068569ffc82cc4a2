"""All public calls with the kinds of their arguments (see `bad_values`)."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Mapping
from typing import Any, Final

from raftify import ConfChangeV2, MemStorage, Raft
from raftify.core import ConfChangeSingle, ConfChangeType
from raftify.errors import RaftifyError
from tests.api.bad_values import KINDS
from tests.support.machines import Tally

Table = Mapping[str, Mapping[str, str]]

_TIMED: Final = {"timeout": "timeout"}
_CHANGE: Final = {
    "peers": "own_peers",
    "change": "change",
    "add": "members",
    "add_learners": "members",
    "remove": "ids",
    "transition": "transition",
    "force": "flag",
    "if_index": "if_index",
    "timeout": "timeout",
}

#: These methods exist on nodes and on clients.
_MEMBERSHIP: Final[Table] = {
    "change_membership": {
        "voters": "voters",
        "retain": "flag",
        "force": "flag",
        "if_index": "if_index",
        "timeout": "timeout",
    },
    "add_learner": {
        "node_id": "new_id",
        "address": "address",
        "metadata": "metadata",
        "blocking": "flag",
        "if_index": "if_index",
        "timeout": "timeout",
    },
    "add_peers": {"peers": "peers", "timeout": "timeout"},
    "change_config": _CHANGE,
}

RAFT: Final[Table] = {
    "bootstrap": {
        "node_id": "new_id",
        "raft_addr": "address",
        "log_storage": "storage",
        "fsm": "fsm",
        "config": "config",
        "logger": "logger",
        "listen_address": "own_address",
        "peer_address": "own_address",
        "secret": "secret",
        "insecure": "flag",
        "network": "network",
        "random": "source",
    },
    "handle": {"request": "request"},
    "request_id": {
        "network": "network",
        "raft_addr": "address",
        "peer_addr": "members_address",
        "identity": "identity",
        "timeout": "timeout",
        "secret": "secret",
        "insecure": "flag",
        "config": "config",
    },
    "join_cluster": {"tickets": "tickets", "timeout": "timeout"},
    "ready": _TIMED,
    "run": {},
    "wait_until_stopped": {},
    "quit": {"handover": "flag"},
    "leave": {"timeout": "timeout", "force": "flag"},
    "propose": {
        "data": "payload",
        "timeout": "timeout",
        "term": "term",
        "wait_for_apply": "flag",
    },
    "propose_many": {"data": "payloads", "timeout": "timeout", "return_exceptions": "flag"},
    "query": {"data": "query", "stale": "flag", "timeout": "timeout"},
    "wait_for": {"data": "awaited", "until": "until", "timeout": "timeout"},
    "wait_for_version": {"version": "index", "timeout": "timeout"},
    "read_index": _TIMED,
    "initialize": {"members": "first_members", "timeout": "timeout"},
    **_MEMBERSHIP,
    "get_peers": {},
    "is_leader": {},
    "get_id": {},
    "get_leader_id": {},
    "wait_for_leader": _TIMED,
    "on_leader_change": {"start": "callback", "stop": "stop"},
    "state_machine": {},
    "read": {"function": "callback", "stale": "flag", "timeout": "timeout"},
    "lifespan": {"app": "anything"},
    "metrics": {},
    "watch": {"interval": "interval"},
    "wait": _TIMED,
}
_ADMIN: Final[Table] = {
    "wait_for_member": {"node_id": "node_id", "timeout": "timeout"},
    "leave_joint": _TIMED,
    "block_machines": {"names": "names", "unblock": "flag", "timeout": "timeout"},
    "transfer_leader": {"node_id": "successor", "timeout": "timeout"},
    "make_snapshot": _TIMED,
    "reset_time": _TIMED,
    "reject_failed_entry": {"index": "index", "force": "flag", "timeout": "timeout"},
}
NODE_ADMIN: Final[Table] = {
    **_ADMIN,
    "step_down": _TIMED,
    "campaign": _TIMED,
    "purge_log": {"index": "index", "timeout": "timeout"},
    "inspect": {"decoder": "decoder"},
}
CLIENT_ADMIN: Final[Table] = {
    **_ADMIN,
    "inspect": _TIMED,
    "keep_state": {"node_id": "node_id", "timeout": "timeout"},
}
WAIT: Final[Table] = {
    "until": {"condition": "callback", "what": "text"},
    "applied_index_at_least": {"index": "index"},
    "committed_at_least": {"index": "index"},
    "last_index_at_least": {"index": "index"},
    "snapshot": {"index": "index"},
    "compacted_index_at_least": {"index": "index"},
    "leader": {"node_id": "leader_id"},
    "members": {"voters": "ids", "learners": "own_ids"},
}
CLIENT: Final[Table] = {
    "close": {},
    "propose": {"data": "payload", "timeout": "timeout"},
    "propose_many": {"data": "payloads", "timeout": "timeout", "return_exceptions": "flag"},
    "query": {"data": "query", "stale": "flag", "timeout": "timeout"},
    "wait_for": {"data": "awaited", "until": "until", "timeout": "timeout"},
    "wait_for_version": {"version": "index", "timeout": "timeout"},
    "read_index": _TIMED,
    "addresses": {},
    **_MEMBERSHIP,
    "request_id": {"raft_addr": "address", "identity": "identity", "timeout": "timeout"},
    "get_peers": _TIMED,
    "get_cluster_view": _TIMED,
    "set_peers": {"peers": "moved", "timeout": "timeout"},
    "initialize": {"members": "first_members", "timeout": "timeout"},
    "metrics": _TIMED,
    "read_state": _TIMED,
}
#: Functions that need no running node.
FUNCTIONS: Final[Table] = {
    "create_client": {
        "addr": "addresses",
        "timeout": "timeout",
        "cluster_id": "cluster_id",
        "config": "config",
        "secret": "secret",
        "insecure": "flag",
        "spread_reads": "flag",
        "network": "network",
    },
    "ArchiveReader": {"directory": "directory"},
    "Address.parse": {"text": "address"},
    "Peers": {"peers": "peers"},
    "Config.load": {"path": "file", "environment": "environment"},
    "KeyValueStorage.create": {
        "backend": "backend",
        "log_dir": "directory",
        "config": "config",
        "logger": "logger",
    },
    "LmdbStorage.create": {"log_dir": "directory", "config": "config", "logger": "logger"},
    "LogReader.open": {"path": "directory", "backend": "backend"},
}
#: The result of `LogReader.open`.
LOG_READER: Final[Table] = {
    "close": {},
    "entries": {"low": "own_index", "high": "own_index"},
    "open": FUNCTIONS["LogReader.open"],
    "open_snapshot": {},
    "refresh": {},
    "verify": {},
}
_NO_CHANGE: Final = ConfChangeV2(changes=(ConfChangeSingle(ConfChangeType.REMOVE_NODE, 999),))
#: Other arguments for a call, or for the test of one argument.
OTHER_ARGUMENTS: Final[Mapping[tuple[str, str], Mapping[str, Any]]] = {
    ("change_config", ""): {"remove": [999]},
    ("change_config", "remove"): {"add": [1]},
    ("change_config", "change"): {},
    ("change_config", "peers"): {"change": _NO_CHANGE},
    ("wait_for_member", "timeout"): {"node_id": 1},
    # Some values are valid addresses without a node. The default timeout would be 10 s.
    ("request_id", ""): {"timeout": 1.0},
    ("create_client", ""): {"addr": "127.0.0.1:9"},
    ("LogReader.open", "backend"): {"path": "missing"},
    ("open", "backend"): {"path": "missing"},
}
#: In seconds. A rejection takes much less time.
DEADLINE: Final = 20.0


def public_calls(kind: type) -> dict[str, list[str]]:
    """Return the names of the parameters of all public methods of a class."""
    return {
        name: parameters(getattr(kind, name))
        for name in dir(kind)
        # `Raft.open` is a context manager; see test_open.py.
        if not name.startswith("_")
        and callable(getattr(kind, name))
        and (kind, name) != (Raft, "open")
    }


def parameters(function: Callable[..., Any]) -> list[str]:
    return [name for name in inspect.signature(function).parameters if name != "self"]


async def find_accepted_values(
    function: Callable[..., Any], name: str, kinds: Mapping[str, str]
) -> list[str]:
    """Call `function` with each invalid value of each argument.

    All other arguments are valid. Return a description of each call that did not raise
    TypeError for a wrong type, or RaftifyError for a wrong value.
    """
    problems = []
    signature = inspect.signature(function).parameters
    required = {
        argument: KINDS[kind].valid
        for argument, kind in kinds.items()
        if signature[argument].default is inspect.Parameter.empty
    }
    for argument, kind in kinds.items():
        others = OTHER_ARGUMENTS.get((name, argument), OTHER_ARGUMENTS.get((name, ""), {}))
        for category, value in KINDS[kind].invalid():
            if name == "bootstrap":  # a node takes these two objects, so each call needs new ones
                others = {"log_storage": MemStorage.create(), "fsm": Tally()}
            outcome = await _outcome(function, {**required, **others, argument: value})
            if not isinstance(outcome, TypeError if category == "wrong_type" else RaftifyError):
                problems.append(f"{name}({argument}={value!r:.60}), {category}: {outcome!r:.200}")
    return problems


async def _outcome(function: Callable[..., Any], arguments: Mapping[str, Any]) -> object:
    """Return the result or the exception of a call."""
    try:
        async with asyncio.timeout(DEADLINE):
            result = function(**arguments)
            if inspect.isawaitable(result):
                result = await result
    except Exception as error:  # noqa: BLE001 - the caller checks it
        return error
    return result
