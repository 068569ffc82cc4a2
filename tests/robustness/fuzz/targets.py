"""The fuzz targets. A target takes its input from a `Random`, and raises if it finds a fault."""

from __future__ import annotations

from collections.abc import Callable
from importlib import import_module
from random import Random

#: By the name of its function: the module of a target, and a pattern for the modules whose
#: branches guide the fuzzer. Instrumented code is slow, and others would hide the progress.
TARGETS = {
    "session_entries": ("sessions", r"raft\.sessions"),
    "session_table": ("sessions", r"raft\.sessions"),
    "locks": ("locks", r"objects\.(leader\.calls\.fences|state\.bases\.locks)"),
    "executor": (
        "objects",
        r"objects\.(leader\.(executor|sessions)|jobs|state|store|values)",
    ),
    "machines": ("examples", r"^examples\.(?!support)"),
    "values": ("objects", r"objects\.values"),
    "json_calls": ("json_calls", r"json_calls|json_rpc|values\.json|cli\.objects\.call"),
    "json_values": ("objects", r"objects\.values\.(json_calls|display|forms)"),
    "service": (
        "cluster",
        r"objects\.(api\.member|jobs|store|watch|leader\.(pipeline|shapes|calls))",
    ),
    "administration": ("cluster", r"\.membership\.|raft\.peers|node\.service|loop\.(conf|prop)"),
    "answers": ("cluster", r"raft\.client|node\.start|raft\.peers|remote_node"),
    "protobuf": ("wire", r"raft\.wire|confchange_codec|raft\.peers"),
    "metadata": ("wire", r"protocol\.handshake|raft\.peers"),
    "core": ("wire", r"raftify\.core"),
    "results": ("responses", r"objects\.(watch|values\.(keys|json))|\.entries"),
    "command_line": ("responses", r"cli\.|wire\.report|cluster_status|values\.(keys|json)"),
    "snapshots": ("files", r"store\.(snapshot|replica)|raft\.sessions|backup_file|_receiver"),
    "export": (
        "export",
        r"cli\.export|objects\.(api\.backup|upgrades|shapes|values\.(display|keys))",
    ),
    "certificates": ("files", r"connection\.authority|config\.secret"),
}


def load(name: str) -> Callable[[Random], None]:
    """Import a target. The fuzzer can instrument only modules that are not imported yet."""
    target: Callable[[Random], None] = getattr(
        import_module(f"{__package__}.{TARGETS[name][0]}"), name
    )
    return target
