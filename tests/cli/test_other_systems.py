"""Programs and commands work without the functions that macOS or Windows lacks."""

from __future__ import annotations

import errno
import os
import re
import signal
import sys
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from examples.support.children import TOP
from raftify.concurrency.files import sync_file
from raftify.storage.records.directory import OriginFile
from tests.support.ports import free_address
from tests.support.programs import output_of, program, read_until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="simulates the other systems")

PRETEND = "from tests.cli import other_systems; other_systems.pretend({!r})\n"
START = """
import contextlib, importlib, io, logging, os, pkgutil
import raftify
from raftify import blocking, errors
from raftify.cli.main import main

def import_all(package):
    for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
        if not module.name.endswith("__main__"):
            importlib.import_module(module.name)

import_all(raftify)
logging.disable(logging.WARNING)  # a busy machine causes warnings

def cli(command):
    with contextlib.redirect_stdout(io.TextIOWrapper(io.BytesIO())) as output:
        with contextlib.redirect_stderr(io.StringIO()) as error:
            assert main(command.split()) == 0, error.getvalue()
    return output.buffer.getvalue()

ME = "127.0.0.1:7171"
OPTIONS = dict(address=ME, cluster=ME)
"""
MACHINE = """
from tests.support.machines import Tally

def open_node():
    return blocking.Raft.open(Tally(), data_dir="bank", **OPTIONS)

def write(node):
    node.read_index()  # an entry that is written with the vote does not use the tail file
    return node.propose(b"a").decode()
"""
COMMANDS = """
for _ in range(2):
    with open_node() as node:
        print(write(node))
        cli(f"backup {ME} saved")
        assert cli(f"backup {ME} -")[:8] == open("saved", "rb").read(8)
cli("describe metadata bank")
cli("set-aside bank")
cli("certs init --dir certs")
"""
SYNCED = """
for path in other_systems.synced:
    print(os.path.relpath(path))
"""


def module_on(system: str, module: str, *arguments: str) -> AbstractAsyncContextManager[Any]:
    code = f"import runpy; runpy.run_module({module!r}, run_name='__main__', alter_sys=True)"
    # The variable selects a new interpreter instead of a fork, which has imported raftify.
    return program("-c", PRETEND.format(system) + code, *arguments, PYTHONUNBUFFERED="yes")


@pytest.mark.slow
def test_nodes_and_commands_on_windows(tmp_path: Path) -> None:
    results = output_of(tmp_path, PRETEND.format("win32"), START, MACHINE, COMMANDS)
    assert results == ["a:1", "a:2"]


@pytest.mark.slow
def test_each_sync_flushes_the_cache_of_the_drive_on_macos(tmp_path: Path) -> None:
    lines = output_of(tmp_path, PRETEND.format("darwin"), START, MACHINE, COMMANDS, SYNCED)
    assert lines[:2] == ["a:1", "a:2"]
    assert {".", "bank", "bank/log.tail", "bank/ORIGIN.new"} <= {*lines}


@pytest.mark.slow
async def test_servers_on_windows_start_and_stop(tmp_path: Path) -> None:
    address, cli, served = free_address(), "raftify.cli.main", "tests.support.machines:Tally"
    serve = ("serve", served, f"--data-dir={tmp_path}", f"--cluster={address}")
    async with (
        module_on("win32", cli, *serve, f"--address={address}") as server,
        module_on("win32", cli, "console", address, f"--listen={free_address()}") as console,
    ):
        for process, text in ((console, "the console is at"), (server, " serves ")):
            await read_until(process, text)
            process.send_signal(signal.SIGINT)
            assert await process.wait() == 0


@pytest.mark.slow
async def test_the_demo_on_windows() -> None:
    async with module_on("win32", "examples.demo") as demo:
        await read_until(demo, "All checks passed")


@pytest.mark.slow
def test_only_one_function_syncs_files() -> None:
    """`os.fsync` is not sufficient on macOS."""
    files = (TOP / "raftify").rglob("*.py")
    found = [file.name for file in files if re.search(rb"\bos\.f(data)?sync", file.read_bytes())]
    assert found == ["files.py"]


def test_macos_uses_fsync_only_if_the_file_system_lacks_the_full_sync(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    errors = [OSError(errno.EIO, "the disk failed"), OSError(errno.ENOTSUP, "")]
    with monkeypatch.context() as patch:
        patch.setattr(sys, "platform", "darwin")
        patch.setattr("fcntl.F_FULLFSYNC", 51, raising=False)
        patch.setattr("fcntl.fcntl", Mock(side_effect=errors))
        patch.setattr(os, "fsync", fsync := Mock())
        with pytest.raises(OSError, match="the disk failed"):
            sync_file(7)
        sync_file(8)
    fsync.assert_called_once_with(8)


def test_a_restart_on_windows_is_not_taken_for_a_copy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """NTFS gives a renamed file the birth time of the file that it replaces."""
    stat, file = Path.stat, OriginFile(tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr(sys, "platform", "win32")
        patch.setattr(
            Path, "stat", lambda path: Mock(st_ino=stat(path).st_ino, st_birthtime=len(path.name))
        )
        created = file.create()
        file.activate()
        found = file.read()
    assert found == created
