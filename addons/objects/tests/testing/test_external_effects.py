"""The test tools fail a command with I/O, because a cluster can run a command twice."""

from __future__ import annotations

import http.client
import importlib
import logging
import os
import socket
import subprocess
import sys
import tempfile
import weakref
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path
from types import FunctionType

import pytest

from raftify_objects import CommandFailed, State, command, context, query
from raftify_objects.state.definition import definition_of
from raftify_objects.state.transaction import run_command
from raftify_objects.testing import Clock, MemoryCluster

pytestmark = pytest.mark.real


def connect(_: Path) -> None:
    with socket.socket() as client:
        client.connect(("127.0.0.1", 9))


def send_datagram(_: Path) -> None:
    with socket.socket(type=socket.SOCK_DGRAM) as client:
        client.sendto(b"", ("127.0.0.1", 9))


def use_open_connection(_: Path) -> None:
    client = http.client.HTTPConnection("127.0.0.1")
    client.sock, other = socket.socketpair()
    with other, closing(client):
        client.request("POST", "/charge")


def log(file: Path) -> None:
    with closing(logging.FileHandler(file, delay=True)) as handler:
        handler.handle(logging.makeLogRecord({}))


def use_temporary_file(_: Path) -> None:
    with tempfile.NamedTemporaryFile() as file:
        file.write(b"data")


def finalize(file: Path) -> None:
    """The garbage collector can free an object of another test in each command."""

    class LockFile:
        def __del__(self) -> None:
            file.touch()

    weakref.finalize(LockFile(), os.remove, file)


def send_metric(file: Path) -> None:
    client = FunctionType(send_datagram.__code__, {"__name__": "statsd.client", "socket": socket})
    client(file)


Action = Callable[[Path], object]
REFUSED: dict[str, tuple[Action, str]] = {
    "connect": (connect, "uses the network"),
    "datagram": (send_datagram, "uses the network"),
    "request": (use_open_connection, "uses the network"),
    "run": (lambda _: subprocess.run([sys.executable, "-V"], check=True), "starts a process"),
    "write": (lambda file: file.write_text("new"), "changes a file"),
    "delete": (Path.unlink, "changes a file"),
}
ALLOWED: dict[str, Action] = {
    "read": Path.read_text,
    "log": log,
    "metric": send_metric,
    "finalizer": finalize,
    "discard": lambda _: Path(os.devnull).write_text("text"),
    "temporary file": use_temporary_file,
    "import": lambda _: importlib.import_module("creates_a_directory"),
}


class Mailer(State):
    count: int = 0

    @command
    def run(self, action: str, file: str) -> None:
        self.count += 1
        self.look(action, file)

    @command
    def run_later(self, action: str, file: str) -> None:
        context().schedule(None, Mailer.run, action, file)

    @query
    def look(self, action: str, file: str) -> None:
        if action in ALLOWED:
            ALLOWED[action](Path(file))
        else:
            with suppress(Exception):
                REFUSED[action][0](Path(file))


@pytest.fixture
def file(tmp_path: Path) -> Path:
    (tmp_path / "file").write_text("old")
    return tmp_path / "file"


@pytest.mark.parametrize("action", REFUSED)
def test_an_external_effect_fails_the_command_and_does_not_happen(action: str, file: Path) -> None:
    mailer = Mailer()
    with pytest.raises(CommandFailed, match=f"had no effect: it {REFUSED[action][1]} .*@effect"):
        mailer.run(action, str(file))
    assert (mailer.count, file.read_text()) == (0, "old")


@pytest.mark.parametrize("action", ALLOWED)
def test_harmless_io_is_allowed(action: str, file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    source = "import os; os.mkdir(__file__ + '.cache')"
    file.with_name("creates_a_directory.py").write_text(source)
    monkeypatch.syspath_prepend(file.parent)
    Mailer().run(action, str(file))
    sys.modules.pop("creates_a_directory", None)


async def test_each_test_tool_finds_it(file: Path) -> None:
    class Caller(State):
        @command
        def call(self) -> None:
            connect(Path())

    with MemoryCluster() as cluster, pytest.raises(CommandFailed, match="uses the network"):
        await cluster.node(Caller).call(Caller.call)
    mailer = Mailer()
    clock = Clock(mailer)
    mailer.run_later("write", str(file))
    with pytest.raises(CommandFailed, match="changes a file"):
        clock.advance(0)


def test_a_query_and_another_thread_are_not_affected(file: Path) -> None:
    Mailer().look("delete", str(file))
    assert not file.exists()

    class Waiter(State):
        @command
        def wait(self) -> None:
            other_thread.submit(file.touch).result()

    with ThreadPoolExecutor(1) as other_thread:
        Waiter().wait()
    assert file.exists()


def test_the_transaction_of_a_node_installs_no_hook(
    file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr("raftify_objects.state.checks._install_audit_hook")
    definition = definition_of(Mailer)
    access = vars(Mailer())["_raftify_transaction"]
    call = definition.commands["run"].encode_call(("write", str(file)), {})
    assert run_command(definition, access.records, call, access.context).is_final
    assert file.read_text() == "new"
