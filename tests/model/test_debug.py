"""`Node(debug=True)` repeats each command in a second process."""

from __future__ import annotations

import asyncio
import logging
import os
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from dataclasses import field
from datetime import UTC, date, datetime
from pathlib import Path
from typing import Any
from uuid import UUID, uuid4

import pytest

from raftify import Node, State, command, context, migration, query
from raftify.concurrency.subprocesses import subprocess_environment
from raftify.errors import ConfigError, QueryFailed, StateMachineError
from raftify.model.debugging import second_process as debug
from tests.support.ports import free_ports
from tests.support.states import started

pytestmark = pytest.mark.real
LETTERS = set("abcdefghijklmnop")


class Tags(State):
    id: UUID = field(default_factory=uuid4)
    tags: set[str] = field(default_factory=set)
    text: str = ""

    @command
    def add(self, tags: set[str]) -> set[str]:
        self.tags |= tags
        self.text += f"{context().now} {context().random.random()}"
        return self.tags

    @command
    def join(self) -> None:
        self.text = "".join(self.tags)

    @command
    def fail(self, *, is_local: bool) -> None:
        self.text += "failed"
        raise MemoryError if is_local else ValueError(object())

    @command
    def stop_second(self, parent: int, how: str) -> None:
        if os.getpid() != parent:
            threading.Event().wait(None if how == "took over" else 0)
            os._exit(1)


ACTIONS: dict[str, Any] = {
    "log": lambda _: logging.getLogger().error("%s", (time.perf_counter(), time.gmtime(0))),
    "time.time": lambda _: time.strftime("%Y"),
    "time.monotonic": lambda _: time.monotonic(),
    "datetime.now": lambda _: datetime.now(UTC),
    "date.today": lambda _: date.today(),  # noqa: DTZ011 - the mistake
    "`txet`": lambda state: setattr(state, "txet", ""),
}


class Careless(Tags):
    @command
    def act(self, name: str) -> None:
        ACTIONS[name](self)

    @query
    def peek(self) -> None:
        self.text += "read"


def poke(state: Tags) -> None:
    state.text += "read"


class NewTags(Tags):
    @migration(version=2)
    def renew(self) -> None:
        self.id = uuid4()


@pytest.fixture(autouse=True)
def children(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[subprocess.Popen[bytes]]]:
    """Check that each test has ended its processes."""
    found: list[subprocess.Popen[bytes]] = []

    class Recorded(subprocess.Popen[bytes]):
        def __init__(self, *args: Any, **kwargs: Any) -> None:
            super().__init__(*args, **kwargs)
            found.append(self)

    monkeypatch.setattr(subprocess, "Popen", Recorded)
    yield found
    assert all(child.returncode is not None for child in found)


def node_of(kind: type[Tags], directory: Path) -> Node[Tags]:
    me = f"127.0.0.1:{free_ports(1)[0]}"
    return Node(kind, address=me, cluster=[me], data_dir=directory, debug=True)


async def test_a_difference_names_the_command_the_index_and_the_field(tmp_path: Path) -> None:
    async def program() -> None:
        async with node_of(Tags, tmp_path) as node:
            assert await node.call(Tags.add, LETTERS) == LETTERS
            await node.call(Tags.join)

    with pytest.raises(StateMachineError, match=r"Tags.join at index \d+ .* the field `text`\."):
        await program()


@pytest.mark.long
async def test_a_migration_is_repeated() -> None:
    async with debug.debug_replica(NewTags, logging.getLogger()) as replica:
        replica.restore(started(Tags).snapshot())
        replica.entry_is_from_leader = True
        with pytest.raises(ConfigError, match=r"migration at index .* the field `id`"):
            replica.apply(replica.upgrade_entry())


@pytest.mark.long
@pytest.mark.parametrize("how", ["ended", "took over"])
async def test_a_second_process_that_does_not_respond(how: str, children: list[Any]) -> None:
    async with debug.debug_replica(Tags, logging.getLogger()) as replica:
        replica.restore(started(Tags).snapshot())
        if how == "took over":
            vars(replica)["_second"]._socket.settimeout(0.2)
        data = replica.definition.commands["stop_second"].encode_call((os.getpid(), how), {})
        with pytest.raises(ConfigError, match=f"{how} .*during Tags.stop_second"):
            replica.apply(data)
        children[0].stdin.close()  # as if this process were killed
        await asyncio.to_thread(children[0].wait, 30)


@pytest.mark.parametrize(
    ("attributes", "message"),
    [
        ({"__qualname__": "test.<locals>.Other"}, "it is defined in a function"),
        ({"__module__": "builtins"}, "it has no source file"),
    ],
)
async def test_a_class_that_cannot_be_loaded(attributes: Any, message: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=f"cannot load Other: {message}"):
        await node_of(type("Other", (Tags,), attributes), tmp_path).__aenter__()


@pytest.mark.long
async def test_clocks_and_attributes_are_reported_but_logging_is_not() -> None:
    async with debug.debug_replica(Careless, logging.getLogger()) as replica:
        replica.restore(started(Careless).snapshot())
        encode = replica.definition.commands["act"].encode_call
        replica.apply(encode(["log"], {}))
        for name in [*ACTIONS][1:]:
            with pytest.raises(ConfigError, match=f"Careless.act .*(reads|sets) {name}"):
                replica.apply(encode([name], {}))


@pytest.mark.long
@pytest.mark.parametrize("read", [Careless.peek, poke])
async def test_a_read_that_changes_the_state_is_named(read: Any, tmp_path: Path) -> None:
    message = f"the read {read.__name__} changed the field `text`"

    async def program() -> None:
        async with node_of(Careless, tmp_path) as node:
            with pytest.raises(QueryFailed, match=message):
                await node.read(read)
            await node.call(Tags.add, set())

    with pytest.raises(StateMachineError, match=message):
        await program()


SCRIPT = """
from __future__ import annotations
import asyncio, os, sys
from raftify import Node, State, command

os.makedirs("once", exist_ok=__name__ == "shop")
Name = str
PRICES = {"a": int(sys.argv[2])}
PRICES.update(b=2)
for key in "cd":
    PRICES[key] = 3

class Shop(State):
    @command
    def price(self, names: list[Name]) -> int:
        print("called")
        result = total(names)
        return result

def total(names):
    return sum(PRICES[name] for name in names)

async def main(me):
    async with Node(Shop, address=me, cluster=[me], data_dir="data", debug=True) as node:
        return await node.call(Shop.price, ["a", "b", "c"])

result = asyncio.run(main(sys.argv[1]))
print(result)
for command in ["price"]:
    os.mkdir("loop")
with open("block", "x") as sum:
    pass
PRICES = os.mkdir("assignment")
"""


def run_shop(
    directory: Path, *arguments: str, script: str = SCRIPT
) -> subprocess.CompletedProcess[str]:
    (directory / "shop.py").write_text(script)
    return subprocess.run(
        [sys.executable, *arguments, f"127.0.0.1:{free_ports(1)[0]}", "1"],
        cwd=directory, env=subprocess_environment(), capture_output=True, text=True, check=False,
    )  # fmt: skip


def test_a_script_needs_no_main_guard(tmp_path: Path) -> None:
    result = run_shop(tmp_path, "shop.py")
    assert result.stdout == "called\n6\n", result.stderr


@pytest.mark.long
def test_a_module_whose_import_starts_the_node(tmp_path: Path) -> None:
    result = run_shop(tmp_path, "-c", "import shop")
    assert "cannot load Shop: ConfigError: loading the class starts a node" in result.stderr


@pytest.mark.long
@pytest.mark.parametrize(
    "action",
    [
        "Node(Shop, address=ME, cluster=ME, data_dir='real').__enter__()",
        "Raft.bootstrap(1, ME, None, None)",
        "Client(Shop, cluster=ME).call(Shop.price, [])",
        "create_client(ME).propose(b'a')",
    ],
)
def test_the_second_process_cannot_use_a_cluster(action: str, tmp_path: Path) -> None:
    line = (
        "from raftify import blocking as b\nME = sys.argv[1]\nZERO = __name__ != '__main__' and b"
    )
    script = SCRIPT.replace("def total(names", f"{line}.{action}\ndef total(names, _=ZERO")
    result = run_shop(tmp_path, "shop.py", script=script)
    assert "loading the class starts a node or a check, or calls a cluster" in result.stderr
    assert not (tmp_path / "real").exists()
