"""Programs that use `raftify.blocking`: exit and fork."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from tests.support.programs import output_of

pytestmark = [pytest.mark.slow, pytest.mark.real]

START = """
import atexit, os, sys, threading
from contextlib import ExitStack
import raftify
assert "raftify.blocking" not in sys.modules
last = ExitStack()
atexit.register(last.close)  # runs after the handler of raftify
from raftify import blocking
ME = "127.0.0.1:7171"
"""
NODE_AND_CLIENT = """
from tests.support.machines import PlainTally

node = blocking.Raft.open(PlainTally(), address=ME, cluster=ME, data_dir="data")
client = blocking.create_client(ME, timeout=30)

def add(caller):
    return int(caller.propose(b"a")[2:])

def raft():
    return node
"""


@pytest.fixture
def prelude() -> str:
    """The beginning of a program. It creates a node and a client, but does not use them."""
    return START + NODE_AND_CLIENT


def test_the_exit_of_the_interpreter_stops_an_open_node(tmp_path: Path, prelude: str) -> None:
    program = """
        ExitStack().enter_context(node)
        leads = threading.Event()
        raft().on_leader_change(lambda term: leads.set(), lambda term: print("stop"))
        leads.wait()
        threading.Thread(target=list, args=[node.watch()], daemon=True).start()
        print(add(client))
        atexit.register(lambda: print(add(node)))
        last.callback(lambda: print(raft().metrics().running_state.name))
    """
    assert output_of(tmp_path, prelude, program) == ["1", "2", "stop", "STOPPED"]


@pytest.mark.skipif(sys.platform != "linux", reason="needs `__cxa_atexit` of the C library")
def test_an_event_after_the_end_of_the_interpreter_does_not_crash(
    tmp_path: Path, prelude: str
) -> None:
    program = """
        import asyncio, ctypes
        from raftify.api.blocking import run
        reader, writer = os.pipe()
        async def listen():
            asyncio.get_running_loop().add_reader(reader, print, "event")
        run(listen)
        last.callback(lambda: print(run(listen)))
        libc = ctypes.CDLL(None)  # at its exit, it closes the pipe, and then waits for 0.2 s
        libc.__cxa_atexit(libc.usleep, ctypes.c_void_p(200_000), None)
        libc.__cxa_atexit(libc.close, ctypes.c_void_p(writer), None)
    """
    assert output_of(tmp_path, prelude, program) == ["None"]


def test_an_unused_client_works_after_a_fork(tmp_path: Path, prelude: str) -> None:
    program = """
        assert threading.active_count() == 1
        for _ in range(2):
            if not os.fork():
                add(client)
                sys.exit()
        with node:
            print(os.wait()[1], os.wait()[1], add(client))
    """
    assert output_of(tmp_path, prelude, program) == ["0 0 3"]


def test_used_objects_raise_after_a_fork(tmp_path: Path, prelude: str) -> None:
    program = """
        with node:
            add(client)
            changes = node.watch()
            if not os.fork():
                for use in (node.ready, lambda: add(client), changes.__next__):
                    try:
                        use()
                    except raftify.errors.ConfigError as error:
                        print("was forked" in str(error))
                sys.exit()
            print(os.wait()[1], add(client))
    """
    assert output_of(tmp_path, prelude, program) == ["True", "True", "True", "0 2"]
