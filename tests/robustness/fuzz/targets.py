"""The fuzz targets. A target takes its input from a `Random`, and raises if it finds a fault."""

from __future__ import annotations

from collections.abc import Callable
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from random import Random

#: The top-level packages that the patterns select from.
INSTRUMENTED = ("raftify", "examples")
#: By the name of its function, the module of a target and a pattern for the modules whose branches
#: guide the fuzzer. Instrumented code is slow, and other modules would hide the progress.
TARGETS = {
    "session_entries": ("sessions", r"wire\.old_formats"),
    "session_table": ("sessions", r"wire\.old_formats"),
    "machines": ("examples", r"^examples\.(?!support)"),
    "administration": ("cluster", r"node\.(start|members|calls)|\.peers|loop\.(conf|prop)"),
    "answers": ("cluster", r"api\.client|node\.(start|members)|\.peers|remote_node"),
    "handle": ("custom_transport", r"transport\.(custom|incoming|rpcs|handshake|authorization)"),
    "protobuf": ("wire", r"raftify\.wire|settings\.peers|confchange_codec"),
    "metadata": ("wire", r"transport\.handshake|settings\.peers"),
    "core": ("wire", r"raftify\.core"),
    "command_line": ("responses", r"cli\.|wire\.report|monitoring\."),
    "snapshots": ("files", r"wire\.(records|old_formats)|backup_file|incoming\.server"),
    "certificates": ("files", r"connection\.authority|settings\.tls"),
}


def load_target(name: str) -> Callable[[Random], None]:
    """Import a target. The fuzzer can instrument only modules that are not imported yet."""
    module = import_module(f"tests.robustness.fuzz.{TARGETS[name][0]}")
    target: Callable[[Random], None] = getattr(module, name)
    return target


def module_names() -> list[str]:
    """Return the names of all modules of `INSTRUMENTED`, without importing one."""
    names = []
    for package in INSTRUMENTED:
        spec = find_spec(package)
        assert spec is not None
        for folder in map(Path, spec.submodule_search_locations or ()):
            for file in folder.rglob("*.py"):
                parts = file.relative_to(folder.parent).with_suffix("").parts
                names.append(".".join(parts).removesuffix(".__init__"))
    return names
