"""The commands of docs/guides/operations/data.md print what the page shows."""

from __future__ import annotations

import doctest
import re
import shlex
import sqlite3
import sys
from contextlib import closing
from datetime import datetime
from decimal import Decimal
from pathlib import Path
from types import ModuleType

import pytest

from raftify import Config, Node
from tests.support.cli_process import CliProcess
from tests.support.pages import DOCS, snippets
from tests.support.ports import free_address
from tests.support.quick_start import quick_start  # noqa: F401 - a fixture

PAGE = DOCS / "guides/operations/data.md"
#: A command, and its output up to the next command.
COMMAND = re.compile(r"^\$ (.*)\n((?:[^$`].*\n)*)", re.MULTILINE)
QUESTION = "Store this value? Type yes to continue:\nyes\n"
FILES = ("order.json", "sales.db")
ORDERS = {
    1: ("ann", "A-1", Decimal("10.25"), datetime.fromisoformat("2030-01-31T12:00Z")),
    2: ("bob", "A-2", Decimal("950.00"), datetime.fromisoformat("2030-01-31T13:00+02:00"), True),
    3: ("ann", "A-3", Decimal(100), datetime.fromisoformat("2030-02-01T09:00Z")),
}


def run_tool(words: list[str]) -> str:
    """Do what `cat`, `sed` or `sqlite3` would do, which not each system has."""
    match words:
        case ["cat", name]:
            return Path(name).read_text()
        case ["sed", "-i", script, name]:
            _, old, new, _ = script.split("/")
            Path(name).write_text(Path(name).read_text().replace(old, new))
            return ""
        case ["sqlite3", name, query]:
            with closing(sqlite3.connect(name)) as database:
                return "".join("|".join(map(str, row)) + "\n" for row in database.execute(query))
    raise AssertionError(f"unknown command: {words}")


async def run(cli: CliProcess, words: list[str], *, is_confirmed: bool) -> str:
    if words[0] != "raftify-cli":
        return run_tool(words)
    if words[-2] == ">":
        _, out, _ = await cli.run(*words[1:-2])
        Path(words[-1]).write_text(out)  # noqa: ASYNC240 - a small file
        return ""
    code, out, err = await cli.run(*words[1:], *["--yes"] * is_confirmed)
    return out + err if code else out  # a slow machine prints its progress


@pytest.mark.real
async def test_the_commands_print_what_the_page_shows(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    module = ModuleType("sales")
    monkeypatch.setitem(sys.modules, "sales", module)
    ((_, code),) = snippets(PAGE)
    exec(code, vars(module))
    address = free_address()
    commands = COMMAND.findall(PAGE.read_text().replace("10.0.0.1:7171", address))
    assert len(commands) > 10
    config = Config(tick_interval=0.01)
    node = Node(module.Sales, address=address, cluster=address, data_dir=tmp_path, config=config)
    async with node, CliProcess() as cli:
        for number, fields in ORDERS.items():
            await node.call(module.Sales.place, number, module.Order(*fields))
        for line, shown in commands:
            words = [str(tmp_path / word) if word in FILES else word for word in shlex.split(line)]
            printed = await run(cli, words, is_confirmed=QUESTION in shown)
            printed = printed.replace(str(tmp_path / "sales.db"), "sales.db")
            expected = shown.replace(QUESTION, "")
            assert doctest.OutputChecker().check_output(expected, printed, doctest.ELLIPSIS), (
                printed
            )
