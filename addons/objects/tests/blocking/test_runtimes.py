"""Clients and locks at the top level of a module: after a fork, at the exit, and with greenlets."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from textwrap import dedent

import pytest

from addons.objects.tests.blocking.board import Board
from raftify_objects import blocking
from tests.blocking.test_runtimes import (
    EXPORTER,
    NODE,
    collector,  # noqa: F401 - a fixture
    running,
)
from tests.support.ports import free_address
from tests.support.programs import output_of

# ruff: noqa: F811 - a test uses the imported fixture

pytestmark = [pytest.mark.real, pytest.mark.slow]

MODULE = """
import os, sys, threading
from raftify import Config, errors
from raftify_objects import blocking
from addons.objects.tests.blocking.board import Board

CONFIG = Config(proposal_timeout=30)
client = blocking.Client(Board, cluster=ADDRESS, config=CONFIG)
lock = client.lock(NAME)

def add():
    with lock:
        client.call(Board.set, NAME, count := client.read(Board.get, NAME) + 1)
    return count

def new_node(address):
    return blocking.Node(Board, address=address, cluster=address, data_dir="data")
"""


@pytest.fixture(scope="module")
def address(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    me = free_address()
    with blocking.Node(Board, address=me, cluster=me, data_dir=tmp_path_factory.mktemp("data")):
        yield me


@pytest.fixture
def module(address: str, tmp_path: Path) -> str:
    return f"ADDRESS, NAME = {address!r}, {tmp_path.name!r}{MODULE}"


def test_an_unused_client_connects_in_each_process(tmp_path: Path, module: str) -> None:
    program = """
        assert threading.active_count() == 1
        with blocking.Client(Board, cluster=ADDRESS, config=CONFIG) as separate:
            changes = separate.watch()
            separate.call(Board.set, NAME, 10)
            next(changes)
        for _ in range(2):
            if not os.fork():
                threading.Thread(target=list, args=[client.watch()], daemon=True).start()
                add()
                sys.exit()
        print(os.wait()[1], os.wait()[1], add())
        with client:
            print(add())
        try:
            add()
        except errors.TransportError:
            print("closed")
    """
    assert output_of(tmp_path, module, program) == ["0 0 13", "14", "closed"]


def test_a_used_client_raises_after_a_fork(tmp_path: Path, module: str) -> None:
    program = """
        add()
        if not os.fork():
            for use in (add, lambda: client.read(Board.get, NAME), client.watch):
                try:
                    use()
                except errors.ConfigError as error:
                    print("separate client" in str(error))
            sys.exit()
        print(os.wait()[1], add())
    """
    assert output_of(tmp_path, module, program) == ["True", "True", "True", "0 2"]


def test_an_effect_in_a_child_process_uses_grpc(
    tmp_path: Path, module: str, collector: str
) -> None:
    """The module of the class opens a gRPC channel during its import."""
    reports = """
        from raftify_objects import State, command, context, effect

        @effect(attempts=1)
        def report() -> None:
            client.call(Board.set, exporter.export([]).name, 1)

        class Reports(State):
            @command
            def start(self) -> None:
                context().schedule(None, report)
    """
    source = module + dedent(EXPORTER.format(collector=collector)) + dedent(reports)
    (tmp_path / "reports.py").write_text(source)
    me = free_address()
    serve = ("serve", "reports:Reports", f"--address={me}", f"--cluster={me}", "--data-dir=data")
    program = f"""
        from reports import *
        with blocking.Client(Reports, cluster={me!r}, config=CONFIG) as reports:
            changes = client.watch(lambda board: board.numbers)
            reports.call(Reports.start)
            print(*dict(next(changes).records(lambda board: board.numbers)))
    """
    with running(tmp_path, "raftify.cli.main", *serve):
        assert output_of(tmp_path, program) == ["SUCCESS"]


def test_the_exit_waits_for_the_withdrawal_of_a_request(
    tmp_path: Path, address: str, module: str
) -> None:
    program = """
        import asyncio, signal
        from raftify_objects.api.caller import StateCaller

        async def slow_call(caller, command, *args, call=StateCaller.call):
            result = await call(caller, command, *args)
            if command.__name__ == "raftify_request_lock":
                os.kill(os.getpid(), signal.SIGTERM)
                await asyncio.sleep(0.5)
            return result

        StateCaller.call = slow_call
        signal.signal(signal.SIGTERM, lambda *_: sys.exit())
        with client.lock(NAME, ttl=600):
            print("not interrupted")
    """
    assert output_of(tmp_path, module, program) == []
    with blocking.Client(Board, cluster=address) as client:
        assert tmp_path.name not in [holder.name for holder in client.read(Board.lock_holders)]


@pytest.mark.release
@pytest.mark.parametrize("is_patched_first", [True, False])
def test_locks_with_gevent(tmp_path: Path, module: str, is_patched_first: bool) -> None:
    patch = "import gevent.monkey\ngevent.monkey.patch_all(ssl=False)\n"
    program = """
        jobs = gevent.joinall([gevent.spawn(add) for _ in range(10)], raise_error=True)
        print(sorted(job.value for job in jobs) == [*range(1, 11)])

        other = client.lock(NAME)
        gevent.spawn(other.__enter__).get()
        with gevent.Timeout(0.05, False), lock:
            print("not interrupted")

        gevent.spawn_later(0.05, other.__exit__, None, None, None)  # it must run while `add` waits
        print(add())

        with lock as lease:
            waiter = gevent.spawn(lease.lost.wait)
            gevent.sleep(0)
        print(waiter.get(timeout=30))
    """
    start = (patch, module) if is_patched_first else (module, patch)
    *lines, refusal = output_of(tmp_path, *start, program, NODE)
    assert lines == ["True", "11", "True"]
    assert refusal.startswith("a node cannot run in a process that gevent has patched")
