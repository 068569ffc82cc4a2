"""A class after `%autoreload`. The tests use IPython if it is installed, and also imitate it."""

from __future__ import annotations

import importlib
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from types import FunctionType, ModuleType
from typing import Any

import pytest

from raftify import ConfigError
from raftify_objects import Node, blocking
from raftify_objects.testing import MemoryCluster

SOURCE = """
from raftify_objects import State, Table, command, query

class Bank(State):
    accounts: Table[str, int]
    fee: int = 0

    @command
    def add(self) -> int:
        self.accounts["ann"] = 10 - self.fee
        return self.accounts["ann"]

    @command
    def add_inside(self) -> int:
        return self.add()
"""
#: The replacement in the source, and the new result of `add`.
EDITS = {
    "body": ("= 10 -", "= 20 -", 20),
    "default": ("fee: int = 0", "fee: int = 3", 7),
    "field": ("    fee: int = 0", "    fee: int = 1\n    notes: Table[int, str]", 9),
}


def replace_class(module: ModuleType) -> None:
    """Import the module again, and copy the new class into the old one."""
    old = module.Bank
    new = importlib.reload(module).Bank
    for name in list(vars(old)):
        value = getattr(old, name)
        if not hasattr(new, name):
            with suppress(ConfigError, AttributeError):
                delattr(old, name)
        elif isinstance(value, FunctionType):
            value.__dict__ = vars(getattr(new, name))
        elif value != getattr(new, name):
            setattr(old, name, getattr(new, name))


def replace_method(module: ModuleType) -> None:
    """Keep the class, and update only the changed function, as IPython 9 does if it can."""
    names: dict[str, Any] = {"__name__": module.__name__}
    exec(Path(str(module.__file__)).read_text(), names)
    module.Bank.add.__dict__ = vars(names["Bank"].add)


@pytest.fixture
def module(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ModuleType]:
    (tmp_path / "reloaded_bank.py").write_text(SOURCE)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    yield importlib.import_module("reloaded_bank")
    del sys.modules["reloaded_bank"]


def edit(module: ModuleType, old: str, new: str) -> None:
    file = Path(str(module.__file__))
    later = file.stat().st_mtime + 10
    file.write_text(file.read_text().replace(old, new))
    os.utime(file, (later, later))


def with_ipython(module: ModuleType) -> Callable[[ModuleType], None]:
    reloader = import_module("IPython.extensions.autoreload").ModuleReloader()
    reloader.enabled = True
    reloader.check_all = False
    reloader.mark_module_reloadable(module.__name__)
    reloader.check()

    def reload(_: ModuleType) -> None:
        reloader.check()
        assert not reloader.failed

    return reload


@pytest.mark.slow
@pytest.mark.parametrize(
    ("tool", "change"),
    [("method", "body"), *((tool, change) for tool in ("class", "IPython") for change in EDITS)],
)
def test_new_objects_run_the_reloaded_command(module: ModuleType, tool: str, change: str) -> None:
    reload = {"method": replace_method, "class": replace_class}.get(tool) or with_ipython(module)
    imported = module.Bank
    branch: Any = type(imported)("Branch", (imported,), {})
    old_instance = imported()
    old, new, result = EDITS[change]
    edit(module, old, new)
    reload(module)

    for kind in (imported, module.Bank, branch):
        assert kind().add() == result
        assert kind().add_inside() == result
        with MemoryCluster():
            node = blocking.Node(kind, address="a:1", cluster="a:1", data_dir="unused")
            assert node.call(kind.add) == result
    with pytest.raises(ConfigError, match="Bank was reloaded"):
        old_instance.add()


async def test_an_older_member_refuses_the_reloaded_command(module: ModuleType) -> None:
    with MemoryCluster() as cluster:
        older = cluster.node(module.Bank)
        edit(module, *EDITS["body"][:2])
        replace_method(module)
        newer = Node(module.Bank, address="a:1", cluster="a:1", data_dir="unused")
        for node in (older, newer):
            with pytest.raises(ConfigError, match="Bank was reloaded"):
                await node.call(module.Bank.add)
