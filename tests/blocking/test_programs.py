"""Programs that use `raftify.blocking`: exit, fork and the counter example."""

from __future__ import annotations

import signal
import sys
from contextlib import ExitStack
from pathlib import Path
from subprocess import PIPE, Popen

import pytest

from examples.support.children import TOP
from raftify.concurrency.subprocesses import subprocess_environment
from tests.support.ports import free_address
from tests.support.programs import output_of

pytestmark = [pytest.mark.slow, pytest.mark.real]

PRELUDE = """
import atexit, os, sys, threading
from contextlib import ExitStack
import raftify
import raftify_objects
assert "raftify.blocking" not in sys.modules
last = ExitStack()
atexit.register(last.close)  # runs after the handler of raftify
from raftify import blocking
raftify.cluster.bootstrap._LISTEN = 0.15  # a faster start

class Count(raftify_objects.State):
    value: int = 0
    @raftify_objects.command
    def add(self) -> int:
        self.value += 1
        return self.value

ME = "127.0.0.1:7171"
node = blocking.Node(Count, address=ME, cluster=ME, data_dir="data")
client = blocking.Client(Count, cluster=ME).with_options(timeout=30)
"""


def test_the_exit_of_the_interpreter_stops_an_open_node(tmp_path: Path) -> None:
    program = """
        ExitStack().enter_context(node)
        leads = threading.Event()
        node.raft.on_leader_change(lambda term: leads.set(), lambda term: print("stop"))
        leads.wait()
        threading.Thread(target=list, args=[node.watch()], daemon=True).start()
        print(client.call(Count.add))
        atexit.register(lambda: print(node.call(Count.add)))
        last.callback(lambda: print(node.raft.metrics().running_state.name))
    """
    assert output_of(tmp_path, PRELUDE, program) == ["1", "2", "stop", "STOPPED"]


@pytest.mark.skipif(sys.platform != "linux", reason="needs `__cxa_atexit` of the C library")
def test_an_event_after_the_end_of_the_interpreter_does_not_crash(tmp_path: Path) -> None:
    program = """
        import asyncio, ctypes
        from raftify.blocking.loop_thread import run
        reader, writer = os.pipe()
        async def listen():
            asyncio.get_running_loop().add_reader(reader, print, "event")
        run(listen)
        last.callback(lambda: print(run(listen)))
        libc = ctypes.CDLL(None)  # at its exit, it closes the pipe, and then waits for 0.2 s
        libc.__cxa_atexit(libc.usleep, ctypes.c_void_p(200_000), None)
        libc.__cxa_atexit(libc.close, ctypes.c_void_p(writer), None)
    """
    assert output_of(tmp_path, PRELUDE, program) == ["None"]


def test_an_unused_client_works_after_a_fork(tmp_path: Path) -> None:
    program = """
        assert threading.active_count() == 1
        for _ in range(2):
            if not os.fork():
                client.call(Count.add)
                sys.exit()
        with node:
            print(os.wait()[1], os.wait()[1], client.call(Count.add))
    """
    assert output_of(tmp_path, PRELUDE, program) == ["0 0 3"]


def test_used_objects_raise_after_a_fork(tmp_path: Path) -> None:
    program = """
        with node:
            client.call(Count.add)
            changes = node.watch()
            if not os.fork():
                for use in (node.ready, lambda: client.call(Count.add), changes.__next__):
                    try:
                        use()
                    except raftify.errors.ConfigError as error:
                        print("was forked" in str(error))
                sys.exit()
            print(os.wait()[1], client.call(Count.add))
    """
    assert output_of(tmp_path, PRELUDE, program) == ["True", "True", "True", "0 2"]


def test_the_counter_example_survives_kills_and_restarts(tmp_path: Path) -> None:
    example, cluster = (
        TOP / "addons/objects/examples/counter.py",
        [free_address() for _ in range(3)],
    )

    def start(address: str) -> Popen[str]:
        process = Popen(
            [sys.executable, "-u", example, address, *cluster],
            cwd=tmp_path, env=subprocess_environment(), stdin=PIPE, stdout=PIPE, text=True,
        )  # fmt: skip
        stack.callback(stack.enter_context(process).kill)
        return process

    def add(process: Popen[str], word: str) -> str:
        assert process.stdout is not None
        print(word, file=process.stdin, flush=True)
        return str(process.stdout.readline().strip())

    with ExitStack() as stack:
        nodes = [start(address) for address in cluster]
        for count, node in enumerate(nodes, 1):
            assert add(node, "a") == f"word {count}, first seen as 1"
        for i, address in enumerate(cluster):  # one of them is the leader
            count = 4 + 2 * i
            nodes[i].kill()
            assert nodes[i].wait() == -signal.SIGKILL
            assert add(nodes[i - 1], address) == f"word {count}, first seen as {count}"
            nodes[i] = start(address)
            assert add(nodes[i], address) == f"word {count + 1}, first seen as {count}"
        for node in nodes:
            node.communicate()
            assert node.returncode == 0
