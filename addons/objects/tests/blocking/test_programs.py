"""Programs that use `raftify_objects.blocking`: exit, fork and the counter example."""

from __future__ import annotations

import signal
import sys
from contextlib import ExitStack
from pathlib import Path
from subprocess import PIPE, Popen

import pytest

from examples.support.children import TOP
from raftify.concurrency.subprocesses import subprocess_environment
from tests.blocking.test_programs import (  # noqa: F401 - they also run with the prelude below
    START,
    test_an_unused_client_works_after_a_fork,
    test_the_exit_of_the_interpreter_stops_an_open_node,
    test_used_objects_raise_after_a_fork,
)
from tests.support.ports import free_address

pytestmark = [pytest.mark.slow, pytest.mark.real]

NODE_AND_CLIENT = """
import raftify_objects
from raftify_objects import blocking

class Count(raftify_objects.State):
    value: int = 0
    @raftify_objects.command
    def add(self) -> int:
        self.value += 1
        return self.value

node = blocking.Node(Count, address=ME, cluster=ME, data_dir="data")
client = blocking.Client(Count, cluster=ME).with_options(timeout=30)

def add(caller):
    return caller.call(Count.add)

def raft():
    return node.raft
"""


@pytest.fixture
def prelude() -> str:
    return START + NODE_AND_CLIENT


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
